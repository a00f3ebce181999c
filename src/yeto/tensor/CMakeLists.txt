# SPDX-License-Identifier: Apache-2.0
# The loops over values are compiled once per instruction set.
set(wider_kernels "")
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64|amd64")
  set(wider_kernels kernels_v3.cc kernels_v4.cc)
elseif(CMAKE_SYSTEM_PROCESSOR MATCHES "aarch64|arm64")
  set(wider_kernels kernels_neon.cc)
endif()
yeto_room(tensor
  WARM layout.cc layout_make.cc
  HOT bf16.cc dtype.cc image.cc values.cc
  SEPARATE kernels.cc kernels_base.cc ${wider_kernels}
  TESTS bf16_test.cc kernels_test.cc layout_test.cc values_test.cc
  FUZZ layout_fuzz.cc)
# Loops that must vectorise, with every step rounded on its own; code for one instruction set never
# mixes with other files by link-time optimisation.
set_source_files_properties(kernels_base.cc PROPERTIES
  COMPILE_OPTIONS "-O3;-fno-math-errno;-fno-lto")
set_source_files_properties(kernels_v3.cc PROPERTIES
  COMPILE_OPTIONS "-O3;-fno-math-errno;-fno-lto;-march=x86-64-v3;-mno-fma;-mprefer-vector-width=256;$<$<CXX_COMPILER_ID:GNU>:-fno-tree-loop-distribute-patterns>")
set_source_files_properties(kernels_v4.cc PROPERTIES
  COMPILE_OPTIONS "-O3;-fno-math-errno;-fno-lto;-march=x86-64-v4;-mprefer-vector-width=512")
set_source_files_properties(kernels_neon.cc PROPERTIES
  COMPILE_OPTIONS "-O3;-fno-math-errno;-fno-lto;-DYETO_NEON_LOOPS")
set_source_files_properties(kernels.cc PROPERTIES COMPILE_OPTIONS "-O3;-fno-lto")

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
  if("kernels_v3.cc" IN_LIST wider_kernels AND NOT YETO_SANITIZE)
    foreach(level 3 4)
      add_test(NAME Kernels.V${level}SharesNoCode
        COMMAND ${CMAKE_COMMAND} -DNM=${CMAKE_NM} -DARCHIVE=$<TARGET_FILE:${YETO_GROUP}> -DTABLE=kernels_v${level}
          -P ${CMAKE_CURRENT_SOURCE_DIR}/kernels_symbols.cmake)
      set_tests_properties(Kernels.V${level}SharesNoCode PROPERTIES TIMEOUT 60 LABELS "tensor")
    endforeach()
  endif()
endif()
