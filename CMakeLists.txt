# SPDX-License-Identifier: Apache-2.0
cmake_minimum_required(VERSION 3.24)
include(cmake/Packages.cmake)
project(yeto VERSION 0.1.0 LANGUAGES C CXX
  DESCRIPTION "Post-training on islands of accelerators that exchange weights asynchronously")

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "" FORCE)
endif()

# Deps, tests and the Python module are switches, so that each consumer builds only what it needs.
option(YETO_TESTS "Build the C++ tests" ON)
option(YETO_BENCH "Build the benchmarks" ON)
option(YETO_FUZZ "Build the libFuzzer targets (clang)" OFF)
option(YETO_PYTHON "Build the Python module yeto._core" OFF)
option(YETO_WERROR "Warnings are errors" OFF)
option(YETO_STATIC_RUNTIME "Link libraries statically where possible, and for glibc 2.28" OFF)
set(YETO_SANITIZE "" CACHE STRING "Comma separated sanitizers for the whole tree")

list(APPEND CMAKE_MODULE_PATH "${PROJECT_SOURCE_DIR}/cmake")
include(Dependencies)
include(Portable)
include(Rooms)

if(YETO_TESTS)
  enable_testing()
  include(GoogleTest)
endif()

add_subdirectory(src/yeto)
add_subdirectory(apps/yeto)
if(YETO_PYTHON)
  add_subdirectory(python/src)
endif()
if(YETO_BENCH)
  add_subdirectory(bench)
endif()
if(YETO_TESTS)
  add_subdirectory(tests)
endif()

# In the wheel the module lies inside the package (the executable: see apps/yeto).
if(SKBUILD)
  install(TARGETS _core LIBRARY DESTINATION yeto COMPONENT python)
  install(CODE "
    set(SOURCE [[${PROJECT_SOURCE_DIR}]])
    set(BINARY [[${PROJECT_BINARY_DIR}]])
    set(HEADERS [[${YETO_HEADER_LIBRARIES}]])
    include([[${PROJECT_SOURCE_DIR}/cmake/SourceArchive.cmake]])" COMPONENT python)
endif()
