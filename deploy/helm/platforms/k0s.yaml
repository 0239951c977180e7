# For k0s: see docs/platforms.md.
settings:
  # k0s's podCIDR, which kube-proxy gets.
  WEFT_RANGE: 10.244.0.0/16
