# For RKE2: see docs/platforms.md.
# The CIS profile's Pod Security settings exempt kube-system, where weft runs.
settings:
  # RKE2's cluster-cidr. weft's default range contains its Services, 10.43.0.0/16.
  WEFT_RANGE: 10.42.0.0/16
