# For Talos: see docs/platforms.md.
settings:
  # Talos's pod subnet, which kube-proxy gets.
  WEFT_RANGE: 10.244.0.0/16
