command: quantize --data builtin --config quantize/fast.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  target: openvino
  data:
    num_sequences: 96
    seq_length: 3
    settle: 6
    eval_frames: 8
  slim:
    crop: 32
    lead_in: 12
    steps: 1000
  row biq:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    steps: 4
    batch_size: 1
    qconfig:
      weight_range: safe
      depthwise_granularity: per_channel
    global_batch_size: 2
