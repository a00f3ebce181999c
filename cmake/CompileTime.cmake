# SPDX-License-Identifier: Apache-2.0
# What keeps builds short on two cores.
#
# About half of a file's compile time goes into its headers, so each module is compiled as one
# translation unit (a unity build), and so are its tests. File-local names must therefore differ
# within a module. YETO_UNITY=OFF compiles each file alone, which finds a missing #include.
#
# yeto_compile_fast(TARGET KIND), where KIND says how often the code runs:
#   kernels  for each value: optimised in every build, because tests would crawl otherwise
#   hot      for each row or message: -O3 in a release
#   cold     for each command or event: -O1 in a release
#   tests    not optimised
#   A file with compile options of its own is compiled alone, and must set SKIP_PRECOMPILE_HEADERS.
include_guard()

option(YETO_UNITY "Compile each module as one translation unit" ON)
set(YETO_COLD_CODE "$<$<CONFIG:Release>:-O1>")

# Precompiled headers halve the time of unoptimised builds with clang. With g++ they gain nothing.
if(YETO_UNITY AND CMAKE_CXX_COMPILER_ID MATCHES Clang AND NOT CMAKE_BUILD_TYPE STREQUAL "Release")
  set(YETO_PRECOMPILE ON)
  # Programs are position-independent in the same way as libraries, so that they share the headers.
  set(CMAKE_CXX_COMPILE_OPTIONS_PIE ${CMAKE_CXX_COMPILE_OPTIONS_PIC})
  set(source "${PROJECT_BINARY_DIR}/headers.cc")
  file(CONFIGURE OUTPUT "${source}" CONTENT "\n")
  foreach(kind source tests)
    add_library(yeto_headers_${kind} OBJECT EXCLUDE_FROM_ALL "${source}")
    target_link_libraries(yeto_headers_${kind} PRIVATE yeto_options yeto::dep::threads)
    target_precompile_headers(yeto_headers_${kind} PRIVATE <algorithm> <array> <atomic> <chrono>
      <cmath> <condition_variable> <deque> <filesystem> <functional> <map> <memory> <mutex>
      <optional> <set> <span> <string> <thread> <unordered_map> <variant> <vector> <fmt/core.h>
      <tl/expected.hpp>)
    # With times in it, the compiler cache could not hand it to another clone.
    target_compile_options(yeto_headers_${kind} PRIVATE "SHELL:-Xclang -fno-pch-timestamp")
    target_link_libraries(yeto_headers_${kind} PRIVATE yeto::dep::fmt yeto::dep::expected)
  endforeach()
  if(YETO_TESTS)
    target_link_libraries(yeto_headers_tests PRIVATE yeto::dep::gtest)
    target_precompile_headers(yeto_headers_tests PRIVATE <gtest/gtest.h>)
  endif()
endif()

function(yeto_compile_fast target kind)
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${YETO_UNITY} UNITY_BUILD_BATCH_SIZE 0)
  if(kind STREQUAL "tests")
    target_compile_options(${target} PRIVATE $<$<CONFIG:Release>:-O0>)
  elseif(kind STREQUAL "cold")
    target_compile_options(${target} PRIVATE ${YETO_COLD_CODE})
  endif()
  if(kind STREQUAL "kernels")
    target_compile_options(${target} PRIVATE $<$<NOT:$<CONFIG:Release,Debug>>:-O2>)
  elseif(YETO_PRECOMPILE AND kind STREQUAL "tests")
    target_precompile_headers(${target} REUSE_FROM yeto_headers_tests)
  elseif(YETO_PRECOMPILE)
    target_precompile_headers(${target} REUSE_FROM yeto_headers_source)
  endif()
endfunction()
