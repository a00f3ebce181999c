# SPDX-License-Identifier: Apache-2.0
# Installs yeto/sources.tar.gz into the wheel: the C++ sources that it was built from, without tests.
# A machine that the wheel does not fit builds from them (fleet/control/boot.cc). The header-only
# libraries go along as third_party/, because those of Ubuntu 22.04, the usual image, are too old.
set(stage "${BINARY}/source-archive")
file(REMOVE_RECURSE "${stage}")
set(parts CMakeLists.txt LICENSE README.md apps cmake include pyproject.toml src)
list(TRANSFORM parts PREPEND "${SOURCE}/")
file(COPY ${parts} DESTINATION "${stage}" REGEX "(_test\\.cc|_fuzz\\.cc|/\\.[^/]*)$" EXCLUDE)
file(COPY "${SOURCE}/python/src" DESTINATION "${stage}/python")
foreach(header IN LISTS HEADERS)
  file(REAL_PATH "${header}" header)  # Homebrew's are links.
  file(COPY "${header}" DESTINATION "${stage}/third_party")
endforeach()
file(COPY_FILE "${BINARY}/apps/yeto/commit.cc.id" "${stage}/build-id")
file(GLOB names RELATIVE "${stage}" "${stage}/*")
execute_process(COMMAND "${CMAKE_COMMAND}" -E tar czf ../sources.tar.gz --format=gnutar ${names}
  WORKING_DIRECTORY "${stage}" COMMAND_ERROR_IS_FATAL ANY)
file(INSTALL "${BINARY}/sources.tar.gz" DESTINATION "${CMAKE_INSTALL_PREFIX}/yeto")
file(REMOVE_RECURSE "${stage}")
