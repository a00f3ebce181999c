# SPDX-License-Identifier: Apache-2.0
# What names this program differs by system; each system has its own file behind process.h.
if(APPLE)
  set(own_program_source own_program_macos.cc)
else()
  set(own_program_source own_program_linux.cc)
endif()
yeto_room(base
  SOURCES capture.cc child_process.cc file_lock.cc files.cc home.cc
    non_finite_json.cc output_file.cc place.cc process.cc quantization_json.cc words.cc ${own_program_source}
  WARM clock.cc json_impl.cc log.cc result.cc terminal.cc
  HOT bytes.cc digest.cc json_text.cc rng.cc
  # fmt is compiled here, with a macro that must come before its first include.
  SEPARATE format.cc
  LIBS yeto::dep::expected yeto::dep::fmt yeto::dep::threads
  PRIVATE_LIBS yeto::dep::json yeto::dep::ssl yeto::dep::xxhash
  TESTS base_test.cc child_process_test.cc json_text_test.cc place_test.cc terminal_test.cc whole_json_test.cc)
