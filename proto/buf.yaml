# For `make proto-check`, which compares these files with those of each release.
version: v2
breaking:
  use: [FILE]
