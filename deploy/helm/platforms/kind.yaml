# For kind: see docs/platforms.md.
settings:
  # kind's podSubnet, which kube-proxy gets.
  WEFT_RANGE: 10.244.0.0/16
