# SPDX-License-Identifier: Apache-2.0
# Toolchain file: the clang that scripts/setup installs, which has a version in its name on Debian.
find_program(CMAKE_C_COMPILER NAMES clang-19 clang-20 clang REQUIRED)
find_program(CMAKE_CXX_COMPILER NAMES clang++-19 clang++-20 clang++ REQUIRED)
# Its own linker is optional, and several times faster.
find_program(YETO_LLD NAMES ld.lld-19 ld.lld-20 ld.lld)
if(YETO_LLD)
  set(CMAKE_EXE_LINKER_FLAGS_INIT "--ld-path=${YETO_LLD}")
endif()
