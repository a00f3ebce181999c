# SPDX-License-Identifier: Apache-2.0
# Writes the source file OUT with the commit of the sources in SOURCE, if it is another one than before.
execute_process(COMMAND git -C "${SOURCE}" describe --always --dirty --abbrev=12
  OUTPUT_VARIABLE commit OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET RESULT_VARIABLE failed)
# Unpacked sources have no commit, even if they lie inside another repository.
if(failed OR NOT EXISTS "${SOURCE}/.git")
  set(commit "unknown")
endif()
set(text "namespace yeto::apps {\nextern const char* const kCommit = \"${commit}\";\n}\n")
set(before "")
if(EXISTS "${OUT}")
  file(READ "${OUT}" before)
endif()
if(NOT before STREQUAL text)
  file(WRITE "${OUT}" "${text}")
endif()
