# SPDX-License-Identifier: Apache-2.0
# What names this program differs by system; each system has its own file behind process.h.
if(APPLE)
  set(own_program_source own_program_macos.cc)
else()
  set(own_program_source own_program_linux.cc)
endif()
yeto_room(base
  SPEED kernels
  SOURCES bytes.cc capture.cc child_process.cc clock.cc digest.cc files.cc format.cc json_impl.cc json_text.cc
    log.cc process.cc result.cc rng.cc terminal.cc words.cc ${own_program_source}
  LIBS yeto::dep::expected yeto::dep::fmt yeto::dep::threads
  PRIVATE_LIBS yeto::dep::json yeto::dep::ssl yeto::dep::xxhash
  TESTS base_test.cc child_process_test.cc json_text_test.cc terminal_test.cc whole_json_test.cc)
# fmt is compiled here, with a macro that must come before its first include.
set_source_files_properties(format.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON SKIP_UNITY_BUILD_INCLUSION ON)
