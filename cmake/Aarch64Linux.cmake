# SPDX-License-Identifier: Apache-2.0
# Builds for 64-bit ARM Linux with Debian's cross compiler, and runs tests under qemu. The libraries are
# Debian's for arm64: installed, or unpacked with the compiler below $YETO_CROSS_ROOT (CONTRIBUTING.md).
set(CMAKE_SYSTEM_NAME Linux)
set(CMAKE_SYSTEM_PROCESSOR aarch64)
set(CMAKE_LIBRARY_ARCHITECTURE aarch64-linux-gnu)

set(YETO_CROSS_ROOT "$ENV{YETO_CROSS_ROOT}" CACHE PATH "Where the packages are unpacked; empty if installed")
set(CMAKE_TRY_COMPILE_PLATFORM_VARIABLES YETO_CROSS_ROOT)
set(CMAKE_C_COMPILER "${YETO_CROSS_ROOT}/usr/bin/aarch64-linux-gnu-gcc")
set(CMAKE_CXX_COMPILER "${YETO_CROSS_ROOT}/usr/bin/aarch64-linux-gnu-g++")
# Notes that g++ before 10.1 passed some structs in another way.
set(CMAKE_CXX_FLAGS_INIT -Wno-psabi)
set(CMAKE_CROSSCOMPILING_EMULATOR "${YETO_CROSS_ROOT}/usr/bin/qemu-aarch64-static")

if(YETO_CROSS_ROOT)
  set(CMAKE_SYSROOT "${YETO_CROSS_ROOT}")
  set(CMAKE_FIND_ROOT_PATH_MODE_PROGRAM NEVER)
  foreach(kind LIBRARY INCLUDE PACKAGE)
    set(CMAKE_FIND_ROOT_PATH_MODE_${kind} ONLY)
  endforeach()
  list(APPEND CMAKE_CROSSCOMPILING_EMULATOR -L "${YETO_CROSS_ROOT}/usr/aarch64-linux-gnu"
    -E "LD_LIBRARY_PATH=${YETO_CROSS_ROOT}/usr/lib/aarch64-linux-gnu")
endif()
