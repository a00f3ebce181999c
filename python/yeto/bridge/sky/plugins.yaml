# SPDX-License-Identifier: Apache-2.0
plugins:
  - class: yeto.bridge.sky.keys.KeepKeys
  - class: yeto.bridge.sky.verda_disks.DeleteOnPreemption
  - class: yeto.bridge.sky._runpod_disks.VolumeForHead
  - class: yeto.bridge.sky._runpod_cuda.MinimumCuda
  - class: yeto.bridge.sky.verda_disks.KeepHeadDisk
  - class: yeto.bridge.sky._gcp_roles.NarrowAccount
