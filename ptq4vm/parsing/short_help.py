"""Static help texts for the commands whose full help needs slow imports."""

_LIGHTNING = """\
usage: ptq4vm {command} --config FILE [--SETTING VALUE ...]

Run {task} with PyTorch Lightning. Shipped configurations work in any folder.
fit/biq_w8a8.yaml gives the model to ship. The paper's two fits are fit/qdrop_w4a4.yaml, then
fit/gac_ofa_w4a4.yaml. `lightning {command}` is the same command.

  ptq4vm {command} --config fit/biq_w8a8.yaml --config logger/wandb.yaml --data.root clips/

  --config FILE            settings in YAML; may be repeated, later files take precedence
  --model CLASS            BlockReconstructionModule (BIQ), GACModule or SlimModule
  --model.qconfig.bits B   BIQ: bits of weights (W) and activations (A), such as W8A8, W4A8 or W4A4
  --model.target RUNTIME   BIQ: openvino (default), onnxruntime, tensorrt, litert or executorch
  --model.SETTING VALUE    another setting of the model; those that you leave out suit the bits
  --data.SETTING VALUE     a setting of the clips, such as --data.num_sequences 16
  --trainer.SETTING VALUE  a setting of Lightning's Trainer, such as --trainer.devices 2
  --seed_everything N      random seed of the fit and its clips; --data.seed N sets it too
  --ckpt_path FILE         Lightning checkpoint to start from; last: the newest one
  --print_config           print all settings as YAML, to save them in a file

All settings: --help=all
--config FILE can run any installed code: use files you trust.
"""
_SENSITIVITY = """\
usage: ptq4vm sensitivity RUN|MODEL [--SETTING VALUE ...]

Quantize one layer at a time, and measure how much the alpha of the model changes.

RUN is the folder of a fit or of quantize. Its layers are ranked on its held-out clips, and the
options for the next fit are printed.

  ptq4vm sensitivity runs/biq_w8a8

  --clips N                number of clips in each light, the worst first; by default 3
  --bits BITS              the model to measure, if the run has several
  --network PATH           function that returns a network of your own, such as my_file.make
  --output DIR, --device NAME

MODEL is a float model, whose weights are rounded to nearest. Rerun the same command to resume after
an interruption.

  ptq4vm sensitivity rvm_mobilenetv3 --data.root CLIPS --bits "[W4A4, W8A8]"

  --bits "[W4A4, ...]"     bits of weights (W) and activations (A) to try; by default W4A4
  --sequences N            number of calibration sequences; by default all
  --output DIR             folder of the results; by default runs/sensitivity
  --device NAME            cpu, cuda, ...; by default an available accelerator
  --weights FILE           float weights; by default the official ones are downloaded
  --data.SETTING VALUE     a setting of the clips, such as --data.num_sequences 4
  --qconfig.SETTING VALUE  a setting of quantization, such as --qconfig.range_method minmax

All settings for a MODEL: --help=all
"""
_TASKS = {
    "fit": "one phase of quantization",
    "validate": "the validation of a model",
    "test": "the test of a model",
    "predict": "a model on clips",
}
SHORT_HELP = {
    "sensitivity": _SENSITIVITY,
    **{name: _LIGHTNING.format(command=name, task=task) for name, task in _TASKS.items()},
}
"""Short help text of each command."""
