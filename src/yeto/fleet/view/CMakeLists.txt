# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/view
  SOURCES line_reader.cc run_look.cc
  DEPS fleet/control fleet/providers fleet/run)
