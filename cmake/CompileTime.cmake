# SPDX-License-Identifier: Apache-2.0
# What keeps builds short on two cores.
#
# Most of a file's compile time goes into headers and templates that its neighbours use too. So the
# files of one kind in a group of modules are one translation unit (a unity build), and so are the
# tests of a module. File-local names must therefore differ within a group's namespace.
# YETO_UNITY=OFF compiles each file alone, which finds a missing #include.
#
# yeto_compile_fast(TARGET KIND), where KIND says how often the code runs:
#   hot       for each value or byte: -O3 in a release, and -O1 under sanitizers, where tests would crawl
#   warm      for each row, message or candidate of a search: -O1 in a release
#   cold      once per command: -Og in a release, which compiles faster than -O1 and than -O0
#   tests     as cold
#   separate  as warm, but each file alone and without the precompiled header
include_guard()

option(YETO_UNITY "Compile many files as one translation unit, with a precompiled header" ON)
set(CMAKE_UNITY_BUILD_BATCH_SIZE 0)
set(CMAKE_UNITY_BUILD_RELOCATABLE ON)  # Clones then share the compiler cache (CMake 4.0 or newer).
set(YETO_RELEASE_LEVEL_warm -O1)
set(YETO_RELEASE_LEVEL_separate -O1)
set(YETO_RELEASE_LEVEL_cold -Og)
set(YETO_RELEASE_LEVEL_tests -Og)
# By default g++ collects its garbage from 128 MiB on, which a unit soon reaches.
target_compile_options(yeto_options INTERFACE $<$<CXX_COMPILER_ID:GNU>:--param=ggc-min-heapsize=1048576>)

# The libraries of the precompiled header.
set(YETO_COMMON_LIBRARIES yeto::dep::expected yeto::dep::fmt yeto::dep::json yeto::dep::threads)

# Without optimisation, clang can also generate the header's code once, into the target's library.
function(yeto_share_header_code target)
  target_compile_options(${target} PRIVATE
    "SHELL:-Xclang -fmodules-codegen" "SHELL:-Xclang -building-pch-with-obj")
  # Some of that code is never used, and calls functions that no library has. Without start-stop-gc,
  # GNU ld would keep it for libFuzzer's tables.
  target_link_options(${target} INTERFACE LINKER:--gc-sections,-z,start-stop-gc LINKER:--exclude-libs,lib${target}.a)
  # Its precompiled header holds paths of this clone, so it is not cached. The objects made with it
  # are: ccache reads the .sum file in its place, and still checks what each source includes.
  set_target_properties(${target} PROPERTIES CXX_COMPILER_LAUNCHER "")
  set(headers errors.def format.h json_impl.h json_object.h json_text.h result.h)
  list(TRANSFORM headers PREPEND "${PROJECT_SOURCE_DIR}/src/yeto/base/")
  list(APPEND headers "${PROJECT_SOURCE_DIR}/cmake/precompiled.inc")
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${headers})
  foreach(header IN LISTS headers)
    file(SHA256 "${header}" digest)
    string(APPEND digests "${digest}")
  endforeach()
  file(WRITE "${PROJECT_BINARY_DIR}/CMakeFiles/${target}.dir/cmake_pch.hxx.pch.sum" "${target} ${digests}")
endfunction()

function(yeto_precompile target)
  file(CONFIGURE OUTPUT "${PROJECT_BINARY_DIR}/headers.cc" CONTENT "\n")
  add_library(${target} STATIC EXCLUDE_FROM_ALL "${PROJECT_BINARY_DIR}/headers.cc")
  target_link_libraries(${target} PRIVATE yeto_options PUBLIC ${YETO_COMMON_LIBRARIES})
  target_compile_options(${target} PRIVATE $<$<CONFIG:Release>:-Og>)
  # It is found through src/, because its full path would keep clones from sharing the compiler cache.
  target_precompile_headers(${target} PRIVATE <../cmake/precompiled.inc> ${ARGN})
  if(YETO_HEADER_CODE)
    yeto_share_header_code(${target})
  endif()
endfunction()

if(YETO_UNITY AND CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  set(YETO_PRECOMPILE ON)
elseif(YETO_UNITY AND CMAKE_CXX_COMPILER_ID MATCHES Clang AND NOT CMAKE_BUILD_TYPE STREQUAL "Release")
  set(YETO_PRECOMPILE ON)
  set(YETO_HEADER_CODE yeto_headers_source)
  # CMake would also pass the header's own path, which keeps clones from sharing the compiler cache.
  set(CMAKE_CXX_COMPILE_OPTIONS_USE_PCH -Xclang -include-pch -Xclang <PCH_FILE>)
endif()
if(YETO_PRECOMPILE)
  # Programs are position-independent in the same way as libraries, so that they share the header.
  set(CMAKE_CXX_COMPILE_OPTIONS_PIE ${CMAKE_CXX_COMPILE_OPTIONS_PIC})
  yeto_precompile(yeto_headers_source)
  if(YETO_TESTS)
    yeto_precompile(yeto_headers_tests <gtest/gtest.h>)
    target_link_libraries(yeto_headers_tests PRIVATE yeto::dep::gtest)
  endif()
endif()

function(yeto_compile_fast target kind)
  target_compile_options(${target} PRIVATE "$<$<CONFIG:Release>:${YETO_RELEASE_LEVEL_${kind}}>")
  if(kind STREQUAL "separate")
    return()
  endif()
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${YETO_UNITY})
  if(kind STREQUAL "hot" AND YETO_SANITIZE)
    target_compile_options(${target} PRIVATE -O1)
  elseif(YETO_PRECOMPILE AND (kind MATCHES "cold|tests" OR NOT CMAKE_BUILD_TYPE STREQUAL "Release"))
    # Only at the header's own level of optimisation: g++ 12 accepts another one, and then crashes.
    set(headers yeto_headers_source)
    if(kind STREQUAL "tests")
      set(headers yeto_headers_tests)
    endif()
    target_precompile_headers(${target} REUSE_FROM ${headers})
    target_link_libraries(${target} PRIVATE ${headers})
  endif()
endfunction()
