# SPDX-License-Identifier: Apache-2.0
# Writes the source file OUT with the commit and build id of the sources in SOURCE, if they have changed.
# The id is a digest of the product's sources, and so the same on every platform.
if(EXISTS "${SOURCE}/build-id")  # The sources inside a wheel bring the id of that wheel along.
  file(READ "${SOURCE}/build-id" build_id)
else()
  file(GLOB_RECURSE sources RELATIVE "${SOURCE}" "${SOURCE}/apps/*" "${SOURCE}/include/*"
    "${SOURCE}/python/src/*" "${SOURCE}/python/yeto/*" "${SOURCE}/src/*")
  list(FILTER sources EXCLUDE REGEX "/\\.|/__pycache__/|(_test\\.cc|_fuzz\\.cc|\\.md|~)$")
  set(digests "")
  foreach(name IN LISTS sources ITEMS pyproject.toml)
    file(SHA256 "${SOURCE}/${name}" digest)
    string(APPEND digests "${digest} ${name}\n")
  endforeach()
  string(SHA256 build_id "${digests}")
  string(SUBSTRING "${build_id}" 0 12 build_id)
endif()
file(WRITE "${OUT}.id" "${build_id}")
execute_process(COMMAND git -C "${SOURCE}" describe --always --dirty --abbrev=12
  OUTPUT_VARIABLE commit OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET RESULT_VARIABLE failed)
# Unpacked sources have no commit, even if they lie inside another repository.
if(failed OR NOT EXISTS "${SOURCE}/.git")
  set(commit "unknown")
endif()
set(text "namespace yeto::apps {\nextern const char* const kCommit = \"${commit}\";\n")
string(APPEND text "extern const char* const kBuildId = \"${VERSION}+${build_id}\";\n}\n")
set(before "")
if(EXISTS "${OUT}")
  file(READ "${OUT}" before)
endif()
if(NOT before STREQUAL text)
  file(WRITE "${OUT}" "${text}")
endif()
