# SPDX-License-Identifier: Apache-2.0
# What keeps builds short on two cores.
#
# About half of a file's compile time goes into its headers, so each module is compiled as one
# translation unit (a unity build), and so are its tests. File-local names must therefore differ
# within a module. YETO_UNITY=OFF compiles each file alone, which finds a missing #include.
#
# yeto_compile_fast(TARGET KIND), where KIND says how often the code runs:
#   kernels  for each value: optimised in every build, because tests would crawl otherwise
#   hot      for each row or chunk: -O3 in a release
#   warm     for each message, event or candidate of a search: -O1 in a release
#   cold     once per command: -Og in a release, which compiles faster than -O1 and than -O0
#   tests    as cold
#   A file with compile options of its own is compiled alone, and must set SKIP_PRECOMPILE_HEADERS.
include_guard()

option(YETO_UNITY "Compile each module as one translation unit" ON)
set(CMAKE_UNITY_BUILD_BATCH_SIZE 0)
set(CMAKE_UNITY_BUILD_RELOCATABLE ON)  # Clones then share the compiler cache (CMake 4.0 or newer).
set(YETO_RELEASE_LEVEL_warm -O1)
set(YETO_RELEASE_LEVEL_cold -Og)
set(YETO_RELEASE_LEVEL_tests -Og)
# By default g++ collects its garbage from 128 MiB on, which a whole module soon reaches.
target_compile_options(yeto_options INTERFACE $<$<CXX_COMPILER_ID:GNU>:--param=ggc-min-heapsize=524288>)

# Precompiled headers save two thirds of an unoptimised build with clang. With g++ they gain nothing.
if(YETO_UNITY AND CMAKE_CXX_COMPILER_ID MATCHES Clang AND NOT CMAKE_BUILD_TYPE STREQUAL "Release")
  set(YETO_PRECOMPILE ON)
  # Programs are position-independent in the same way as libraries, so that they share the headers.
  set(CMAKE_CXX_COMPILE_OPTIONS_PIE ${CMAKE_CXX_COMPILE_OPTIONS_PIC})
  # CMake would also pass the header's own path, which keeps clones from sharing the compiler cache.
  set(CMAKE_CXX_COMPILE_OPTIONS_USE_PCH -Xclang -include-pch -Xclang <PCH_FILE>)
  set(source "${PROJECT_BINARY_DIR}/headers.cc")
  file(CONFIGURE OUTPUT "${source}" CONTENT "\n")
  # The objects made with the headers depend on these files, whether or not a source includes them.
  set(headers cmake/precompiled.inc src/yeto/base/errors.def src/yeto/base/json_impl.h
    src/yeto/base/json_text.h src/yeto/base/result.h)
  list(TRANSFORM headers PREPEND "${PROJECT_SOURCE_DIR}/")
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${headers})
  foreach(header IN LISTS headers)
    file(SHA256 "${header}" digest)
    string(APPEND digests "${digest}")
  endforeach()
  foreach(kind source tests)
    # This library holds the code of all inline functions and template instances in the headers.
    add_library(yeto_headers_${kind} STATIC EXCLUDE_FROM_ALL "${source}")
    target_link_libraries(yeto_headers_${kind} PRIVATE yeto_options yeto::dep::threads)
    target_compile_options(yeto_headers_${kind} PRIVATE
      "SHELL:-Xclang -fmodules-codegen" "SHELL:-Xclang -building-pch-with-obj")
    target_precompile_headers(yeto_headers_${kind} PRIVATE "${PROJECT_SOURCE_DIR}/cmake/precompiled.inc")
    # A precompiled header holds paths of this clone, so it is not cached. The objects made with it
    # are: ccache reads the .sum file in its place, and still checks what each source includes.
    set_target_properties(yeto_headers_${kind} PROPERTIES CXX_COMPILER_LAUNCHER "")
    file(WRITE "${PROJECT_BINARY_DIR}/CMakeFiles/yeto_headers_${kind}.dir/cmake_pch.hxx.pch.sum"
      "${kind} ${digests}")
    target_link_libraries(yeto_headers_${kind} PRIVATE yeto::dep::expected yeto::dep::json)
    # Some of that code is never used, and calls functions that no library has.
    target_link_options(yeto_headers_${kind} INTERFACE
      LINKER:--gc-sections LINKER:--exclude-libs,libyeto_headers_${kind}.a)
  endforeach()
  if(YETO_TESTS)
    target_link_libraries(yeto_headers_tests PRIVATE yeto::dep::gtest)
    target_precompile_headers(yeto_headers_tests PRIVATE <gtest/gtest.h>)
  endif()
endif()

function(yeto_compile_fast target kind)
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${YETO_UNITY})
  target_compile_options(${target} PRIVATE "$<$<CONFIG:Release>:${YETO_RELEASE_LEVEL_${kind}}>")
  if(kind STREQUAL "kernels")
    target_compile_options(${target} PRIVATE $<$<NOT:$<CONFIG:Release,Debug>>:-O1>)
  elseif(YETO_PRECOMPILE)
    set(headers yeto_headers_source)
    if(kind STREQUAL "tests")
      set(headers yeto_headers_tests)
    endif()
    target_precompile_headers(${target} REUSE_FROM ${headers})
    target_link_libraries(${target} PRIVATE ${headers})
  endif()
endfunction()
