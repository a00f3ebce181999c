# SPDX-License-Identifier: Apache-2.0
plugins:
  - class: yeto.bridge.sky.keys.KeepKeys
