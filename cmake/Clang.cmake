# SPDX-License-Identifier: Apache-2.0
# Toolchain file: the clang that scripts/setup installs, which has a version in its name on Debian.
find_program(CMAKE_C_COMPILER NAMES clang-19 clang-20 clang REQUIRED)
find_program(CMAKE_CXX_COMPILER NAMES clang++-19 clang++-20 clang++ REQUIRED)
