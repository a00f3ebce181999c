# SPDX-License-Identifier: Apache-2.0
# What a wheel holds besides the Python sources and the executable (apps/yeto).
install(TARGETS _core LIBRARY DESTINATION yeto COMPONENT python)
if(YETO_chartjs_PARTS)
  file(REAL_PATH "${YETO_chartjs_PARTS}" chart_js)
  install(FILES "${chart_js}" DESTINATION yeto RENAME chart.min.js COMPONENT python)
endif()
foreach(name IN LISTS YETO_BUNDLED)
  if(NOT YETO_${name}_LICENSES)
    message(WARNING "The licence of the library '${name}' was not found, so do not distribute this wheel.")
  endif()
  install(CODE "
    set(${name}_PARTS [[${YETO_${name}_PARTS}]])
    set(${name}_LICENSES [[${YETO_${name}_LICENSES}]])" COMPONENT python)
endforeach()
install(CODE "
  set(SOURCE [[${PROJECT_SOURCE_DIR}]])
  set(BINARY [[${PROJECT_BINARY_DIR}]])
  set(METADATA [[${SKBUILD_METADATA_DIR}]])
  set(BUNDLED [[${YETO_BUNDLED}]])
  include([[${CMAKE_CURRENT_LIST_DIR}/SourceArchive.cmake]])" COMPONENT python)
