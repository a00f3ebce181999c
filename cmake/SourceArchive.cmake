# SPDX-License-Identifier: Apache-2.0
# Installs yeto/sources.tar.gz into the wheel: the C++ sources that it was built from, without tests.
# A machine that the wheel does not fit builds from them (fleet/control/boot.cc). The header-only
# libraries and Chart.js go along as third_party/NAME/include, so that it need not download them.
# The licences of all BUNDLED libraries go into third_party/NAME/licenses and into the wheel's METADATA.

function(copy_following_links paths destination)
  file(MAKE_DIRECTORY "${destination}")
  foreach(path IN LISTS paths)
    file(REAL_PATH "${path}" path)
    file(COPY "${path}" DESTINATION "${destination}" NO_SOURCE_PERMISSIONS)
  endforeach()
endfunction()

set(stage "${BINARY}/source-archive")
file(REMOVE_RECURSE "${stage}")
set(parts CMakeLists.txt LICENSE README.md apps cmake include pyproject.toml src)
list(TRANSFORM parts PREPEND "${SOURCE}/")
file(COPY ${parts} DESTINATION "${stage}" REGEX "(_test\\.cc|_fuzz\\.cc|/\\.[^/]*)$" EXCLUDE)
file(COPY "${SOURCE}/python/src" DESTINATION "${stage}/python")
foreach(name IN LISTS BUNDLED)
  if(${name}_PARTS)
    copy_following_links("${${name}_PARTS}" "${stage}/third_party/${name}/include")
  endif()
  copy_following_links("${${name}_LICENSES}" "${stage}/third_party/${name}/licenses")
  copy_following_links("${${name}_LICENSES}" "${METADATA}/licenses/third_party/${name}")
endforeach()
file(COPY_FILE "${BINARY}/apps/yeto/commit.cc.id" "${stage}/build-id")
file(GLOB names RELATIVE "${stage}" "${stage}/*")
execute_process(COMMAND "${CMAKE_COMMAND}" -E tar czf ../sources.tar.gz --format=gnutar ${names}
  WORKING_DIRECTORY "${stage}" COMMAND_ERROR_IS_FATAL ANY)
file(INSTALL "${BINARY}/sources.tar.gz" DESTINATION "${CMAKE_INSTALL_PREFIX}/yeto")
file(REMOVE_RECURSE "${stage}")
