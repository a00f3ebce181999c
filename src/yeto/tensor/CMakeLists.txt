# SPDX-License-Identifier: Apache-2.0
# The loops over values are compiled once per instruction set; where there is only one, an empty file stands in.
set(kernels_v3 kernels_v3_none.cc)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64|amd64")
  set(kernels_v3 kernels_v3.cc)
endif()
yeto_room(tensor
  SPEED kernels
  SOURCES bf16.cc dtype.cc image.cc kernels.cc kernels_base.cc ${kernels_v3} layout.cc layout_make.cc
    values.cc
  TESTS bf16_test.cc kernels_test.cc layout_test.cc values_test.cc
  FUZZ layout_fuzz.cc)
# Loops that must vectorise, with every step rounded on its own; code for one instruction set never
# mixes with other files by link-time optimisation.
set_source_files_properties(kernels_base.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON
  COMPILE_OPTIONS "-O3;-ffp-contract=off;-fno-lto")
set_source_files_properties(kernels_v3.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON
  COMPILE_OPTIONS "-O3;-ffp-contract=off;-fno-lto;-march=x86-64-v3;-mno-fma;-mprefer-vector-width=256")
set_source_files_properties(kernels.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON COMPILE_OPTIONS "-fno-lto")

if(YETO_TESTS)
  # The same tests with the loops of the oldest machine, and with a name that is none: the best ones
  # are taken and the line on stderr says so.
  add_test(NAME Kernels.Base COMMAND tensor_tests --gtest_filter=Kernels.*)
  set_tests_properties(Kernels.Base PROPERTIES TIMEOUT 300 LABELS "tensor"
    ENVIRONMENT "YETO_ISA=base" FAIL_REGULAR_EXPRESSION "is not an instruction set")
  add_test(NAME Kernels.UnknownName COMMAND tensor_tests --gtest_filter=Kernels.AreChosen*)
  set_tests_properties(Kernels.UnknownName PROPERTIES TIMEOUT 300 LABELS "tensor"
    ENVIRONMENT "YETO_ISA=v9"
    PASS_REGULAR_EXPRESSION "YETO_ISA=v9 is not an instruction set[^\n]*\\(base")
  # Sanitizers add functions of their own.
  if(kernels_v3 STREQUAL "kernels_v3.cc" AND NOT YETO_SANITIZE)
    add_test(NAME Kernels.V3SharesNoCode
      COMMAND ${CMAKE_COMMAND} -DNM=${CMAKE_NM} -DARCHIVE=$<TARGET_FILE:yeto_tensor>
        -P ${CMAKE_CURRENT_SOURCE_DIR}/kernels_symbols.cmake)
    set_tests_properties(Kernels.V3SharesNoCode PROPERTIES TIMEOUT 60 LABELS "tensor")
  endif()
endif()
