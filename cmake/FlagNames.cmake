# SPDX-License-Identifier: Apache-2.0
# Writes the sorted names of the flag table to generated/flag_names.inc, for config/flag_name.h.
# The file changes only if a name does, so editing a help text recompiles only the table.
# `cmake -P cmake/FlagNames.cmake` writes it below the current folder.
function(yeto_write_flag_names)
  file(GLOB tables "${CMAKE_CURRENT_LIST_DIR}/../src/yeto/config/flags/*.def")
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${tables})
  set(names "")
  foreach(table IN LISTS tables)
    file(READ "${table}" text)
    string(REGEX MATCHALL "\\.name = \"[^\"]+\"" found "${text}")
    list(APPEND names ${found})
  endforeach()
  list(TRANSFORM names REPLACE "^\\.name = " "")
  list(REMOVE_DUPLICATES names)
  list(SORT names)
  list(JOIN names ",\n" lines)
  file(CONFIGURE OUTPUT "${CMAKE_CURRENT_BINARY_DIR}/generated/flag_names.inc" CONTENT "${lines}\n")
endfunction()

yeto_write_flag_names()
