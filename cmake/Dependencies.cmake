# SPDX-License-Identifier: Apache-2.0
# The only file that finds third parties (Packages.cmake has their package names). A system package wins;
# nothing is downloaded where it exists.
# Each entry ends as one imported target that rooms link by name:
#   yeto::dep::{asio, ssl, tls, json, fmt, expected, xxhash, eigen, zlib, zstd, pcre2, yaml, gtest, threads}
include(FetchContent)

option(YETO_ALLOW_FETCH "Download pinned sources where a system package is missing" OFF)
if(NOT YETO_ALLOW_FETCH)
  set(FETCHCONTENT_FULLY_DISCONNECTED ON)
endif()

set(yeto_missing "")
set(YETO_HEADER_LIBRARIES "")  # Files and folders, for SourceArchive.cmake.

# yeto_header_library(NAME HEADER PARTS … [SUFFIX …] [PACKAGE … [VERSION …] TARGET … GIT … TAG …])
# third_party/ exists only in the source archive of a wheel.
function(yeto_header_library name header)
  cmake_parse_arguments(D "" "PACKAGE;TARGET;GIT;TAG;VERSION;SUFFIX" "PARTS" ${ARGN})
  add_library(yeto_dep_${name} INTERFACE)
  add_library(yeto::dep::${name} ALIAS yeto_dep_${name})
  set(bundled "${PROJECT_SOURCE_DIR}/third_party")
  if(D_PACKAGE)
    find_package(${D_PACKAGE} ${D_VERSION} QUIET)
    if(NOT TARGET ${D_TARGET} AND YETO_ALLOW_FETCH)
      FetchContent_Declare(${name} GIT_REPOSITORY ${D_GIT} GIT_TAG ${D_TAG})
      FetchContent_MakeAvailable(${name})
    endif()
    set(search NO_DEFAULT_PATH)  # A header without its CMake package may be too old.
  endif()
  string(TOUPPER YETO_${name}_INCLUDE folder)
  if(TARGET "${D_TARGET}")
    target_link_libraries(yeto_dep_${name} INTERFACE ${D_TARGET})
    find_path(${folder} ${header} HINTS "${${name}_SOURCE_DIR}/include")
  else()
    find_path(${folder} ${header} PATHS "${bundled}" PATH_SUFFIXES ${D_SUFFIX} ${search})
    if(NOT ${folder})
      set(yeto_missing ${yeto_missing} ${name} PARENT_SCOPE)
    endif()
    target_include_directories(yeto_dep_${name} SYSTEM INTERFACE ${${folder}})
  endif()
  if(${folder})
    list(TRANSFORM D_PARTS PREPEND "${${folder}}/")
    set(YETO_HEADER_LIBRARIES ${YETO_HEADER_LIBRARIES} ${D_PARTS} PARENT_SCOPE)
  endif()
endfunction()

find_package(Threads REQUIRED)
add_library(yeto_dep_threads INTERFACE)
target_link_libraries(yeto_dep_threads INTERFACE Threads::Threads)
add_library(yeto::dep::threads ALIAS yeto_dep_threads)

# Result<T> stands on tl::expected: g++ 12 has std::expected only in C++23 mode.
yeto_header_library(expected tl/expected.hpp PARTS tl PACKAGE tl-expected TARGET tl::expected
  GIT https://github.com/TartanLlama/expected TAG v1.1.0)
yeto_header_library(json nlohmann/json.hpp PARTS nlohmann PACKAGE nlohmann_json VERSION 3.11
  TARGET nlohmann_json::nlohmann_json GIT https://github.com/nlohmann/json TAG v3.11.3)

# fmt is used header-only, in one .cc of base: Debian has no static archive of it.
yeto_header_library(fmt fmt/core.h PARTS fmt)

# Asio has no CMake package in Debian. The two coroutine defines repair 1.22 under clang.
# Its choice of aligned_alloc depends on which standard header came first, so files could disagree on how
# memory is freed: all use operator new.
yeto_header_library(asio asio.hpp PARTS asio asio.hpp)
target_compile_definitions(yeto_dep_asio INTERFACE ASIO_STANDALONE ASIO_SEPARATE_COMPILATION
  ASIO_HAS_CO_AWAIT ASIO_HAS_STD_COROUTINE ASIO_DISABLE_STD_ALIGNED_ALLOC)
if(YETO_SANITIZE MATCHES thread)
  # TSan does not know atomic_thread_fence; Asio's locks order what its fences do.
  target_compile_definitions(yeto_dep_asio INTERFACE ASIO_DISABLE_FENCED_BLOCK)
endif()
target_link_libraries(yeto_dep_asio INTERFACE Threads::Threads)

find_library(yeto_static_crypto libcrypto.a HINTS "${OPENSSL_ROOT_DIR}/lib" NO_CACHE)
if(YETO_STATIC_RUNTIME AND yeto_static_crypto)
  set(OPENSSL_USE_STATIC_LIBS ON)
endif()
find_package(OpenSSL 3.0 QUIET)
if(NOT OpenSSL_FOUND)
  list(APPEND yeto_missing ssl)
elseif(OPENSSL_USE_STATIC_LIBS)
  # That of Debian 13 calls both, and FindOpenSSL does not know it.
  target_link_libraries(OpenSSL::Crypto INTERFACE yeto::dep::zstd yeto::dep::zlib)
endif()
add_library(yeto_dep_ssl INTERFACE)
target_link_libraries(yeto_dep_ssl INTERFACE OpenSSL::Crypto ${CMAKE_DL_LIBS})
add_library(yeto::dep::ssl ALIAS yeto_dep_ssl)
add_library(yeto_dep_tls INTERFACE)
target_link_libraries(yeto_dep_tls INTERFACE OpenSSL::SSL yeto::dep::ssl)
add_library(yeto::dep::tls ALIAS yeto_dep_tls)

yeto_header_library(xxhash xxhash.h PARTS xxhash.h)
target_compile_definitions(yeto_dep_xxhash INTERFACE XXH_INLINE_ALL)

# Matrix products. Without CPUID their blocking, and so their rounding, does not follow the cache sizes.
yeto_header_library(eigen Eigen/Core PARTS Eigen SUFFIX eigen3)
target_compile_definitions(yeto_dep_eigen INTERFACE EIGEN_MPL2_ONLY EIGEN_NO_CPUID)

# Packed rows, regular expressions, YAML. The executable of a wheel must not need the system's libraries, as with OpenSSL above.
if(YETO_STATIC_RUNTIME)
  set(yeto_zlib_names libz.a)
  set(yeto_zstd_names libzstd.a)
  set(yeto_pcre2_names libpcre2-8.a)
  set(yeto_yaml_names libyaml-cpp.a)
endif()
foreach(entry "zlib|zlib.h|z" "zstd|zstd.h|zstd" "pcre2|pcre2.h|pcre2-8" "yaml|yaml-cpp/yaml.h|yaml-cpp")
  string(REPLACE "|" ";" entry "${entry}")
  list(GET entry 0 name)
  list(GET entry 1 header)
  list(GET entry 2 library)
  string(TOUPPER ${name} upper)
  find_path(YETO_${upper}_INCLUDE ${header})
  find_library(YETO_${upper}_LIBRARY NAMES ${yeto_${name}_names} ${library})
  if(NOT YETO_${upper}_INCLUDE OR NOT YETO_${upper}_LIBRARY)
    list(APPEND yeto_missing ${name})
  endif()
  add_library(yeto_dep_${name} INTERFACE)
  target_include_directories(yeto_dep_${name} SYSTEM INTERFACE ${YETO_${upper}_INCLUDE})
  target_link_libraries(yeto_dep_${name} INTERFACE ${YETO_${upper}_LIBRARY})
  if(YETO_STATIC_RUNTIME AND NOT APPLE)
    # Debian's archives are not position-independent: a module takes them only if it exports none of it.
    target_link_options(yeto_dep_${name} INTERFACE "LINKER:--exclude-libs,lib${library}.a")
  endif()
  add_library(yeto::dep::${name} ALIAS yeto_dep_${name})
endforeach()

if(YETO_TESTS)
  find_package(GTest QUIET)
  if(NOT GTest_FOUND)
    list(APPEND yeto_missing gtest)
  endif()
  add_library(yeto_dep_gtest INTERFACE)
  target_link_libraries(yeto_dep_gtest INTERFACE GTest::gtest GTest::gtest_main)
  add_library(yeto::dep::gtest ALIAS yeto_dep_gtest)
endif()
if(YETO_PYTHON)
  find_package(Python 3.11 REQUIRED COMPONENTS Interpreter OPTIONAL_COMPONENTS Development.Module)
  if(NOT Python_Development.Module_FOUND)
    list(APPEND yeto_missing python)
  endif()
endif()
yeto_require_packages(${yeto_missing})

if(YETO_PYTHON)
  # The wheel carries the dashboard's chart library. No other part needs it, so it may be missing.
  find_file(YETO_CHART_JS chart.min.js PATHS /usr/share/javascript/chart.js)
  if(SKBUILD AND NOT YETO_CHART_JS)
    message(WARNING "Chart.js was not found (apt-get install libjs-chart.js), so this wheel does not "
      "carry it. docs/guide/dashboard.md says how to add it later.")
  endif()
  if(NOT nanobind_ROOT)
    execute_process(COMMAND "${Python_EXECUTABLE}" -m nanobind --cmake_dir
      OUTPUT_STRIP_TRAILING_WHITESPACE OUTPUT_VARIABLE nanobind_ROOT)
  endif()
  find_package(nanobind CONFIG REQUIRED)
endif()
