command: quantize --data builtin --config logger/csv.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  target: null
  data: {}
  row rtn:
    learn_rounding: false
    learn_scales: false
    steps: 100
    batch_size: 1
    qconfig: {}
  row biq:
    steps: 100
    batch_size: 1
    qconfig: {}
  row gac:
    flow_weight: 0.0
    epochs: 10
    batch_size: 1
  row ofa:
    epochs: 10
    batch_size: 1
stateless: {}
own_size:
  data: default
  data.height: 512
