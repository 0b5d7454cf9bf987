# W&B sweep over both phases: each trial runs block reconstruction, then GAC on its own model. It needs a W&B account.
#   wandb sweep lightning_configs/sweep/biq_gac.yaml
# Then run the `wandb agent` command that this prints, on as many machines as you like.
# Only GAC logs to the trial's run, so a failed trial has no score. The first fit's curves are in its folder.
# `ptq4vm compare runs/gac_ofa_w4a4` gives the table.
project: ptq4vm
program: lightning  # required by W&B, but `command` decides what runs
method: grid
metric: {name: result/mad_to_float, goal: minimize}  # alpha error relative to the float model
parameters:  # biq.OPTION is for the first fit, gac.OPTION for the second, and all others are for both
  data.root:
    value: data  # the folder of `ptq4vm data data`, or of your clips
  biq.model.drop_prob:
    values: [0.0, 0.5]
  gac.model.lr:
    values: [1.0e-3, 3.0e-3]
  seed_everything:
    values: [0, 1, 2]
command:
  - sh
  - -c
  - |
    fit() {  # PHASE CONFIG OPTION...: replaces the shell by the fit, with the options of its phase
      phase=$1 config=$2
      shift 2
      for option; do
        shift
        case $option in
          --$phase.*) set -- "$@" "--${option#--$phase.}" ;;
          --biq.* | --gac.*) ;;
          *) set -- "$@" "$option" ;;
        esac
      done
      exec lightning fit --config="$config" "$@"
    }
    # The agent signals only this shell to stop a trial, perhaps before `first` is set.
    first=
    trap 'kill ${first:-$!}; wait; exit 143' TERM INT
    (export WANDB_MODE=offline; fit biq fit/qdrop_w4a4.yaml "$@") &
    first=$!
    # No trap sees the agent's SIGKILL, so a loop watches for that.
    while kill -0 $first; do kill -0 $$ || kill -KILL $first; sleep 0.2; done >/dev/null 2>&1 &
    wait $first && fit gac fit/gac_ofa_w4a4.yaml --config=logger/wandb.yaml "$@"
  - sh
  - ${args}
