# SPDX-License-Identifier: Apache-2.0
# The system packages of a build, and the one line that names all that are missing. The boot script of
# a rented machine (fleet/control/boot.cc) installs what that line names for apt-get.
# This file is read before project(), which would fail with another message if there is no compiler.

# What it is, and its package for apt-get, dnf and brew.
set(yeto_package_compiler "a C++ compiler" g++ gcc-c++ gcc)
set(yeto_package_newer_compiler "g++ 12 or newer" g++-12 gcc-toolset-14 gcc)
set(yeto_package_python "Python's headers" python3-dev python3-devel python)
set(yeto_package_expected tl-expected libexpected-dev expected-devel tl-expected)
set(yeto_package_json "nlohmann_json 3.11" nlohmann-json3-dev json-devel nlohmann-json)
set(yeto_package_fmt fmt libfmt-dev fmt-devel fmt)
set(yeto_package_asio Asio libasio-dev asio-devel asio)
set(yeto_package_xxhash xxHash libxxhash-dev xxhash-devel xxhash)
set(yeto_package_eigen Eigen libeigen3-dev eigen3-devel eigen)
set(yeto_package_ssl "OpenSSL 3" libssl-dev openssl-devel openssl@3)
set(yeto_package_zlib zlib zlib1g-dev zlib-devel zlib)
set(yeto_package_zstd zstd libzstd-dev libzstd-devel zstd)
set(yeto_package_pcre2 PCRE2 libpcre2-dev pcre2-devel pcre2)
set(yeto_package_yaml yaml-cpp libyaml-cpp-dev yaml-cpp-devel yaml-cpp)
set(yeto_package_gtest GoogleTest libgtest-dev gtest-devel googletest)

function(yeto_require_packages)
  if(NOT ARGN)
    return()
  endif()
  foreach(column 0 1 2 3)
    set(names "")
    foreach(package IN LISTS ARGN)
      list(GET yeto_package_${package} ${column} name)
      list(APPEND names "${name}")
    endforeach()
    list(JOIN names " " words${column})
    list(JOIN names ", " list${column})
  endforeach()
  # CMake does not wrap a line that begins with a space.
  message(FATAL_ERROR " Building Yeto needs ${list0}. Run `sudo apt-get install ${words1}`, "
    "`sudo dnf install ${words2}` or `brew install ${words3}`, then try again.")
endfunction()

if(NOT CMAKE_CXX_COMPILER AND NOT CMAKE_TOOLCHAIN_FILE AND NOT DEFINED ENV{CXX})
  # Libraries cannot be searched without a compiler, so all are named.
  set(libraries python expected json fmt asio xxhash eigen ssl zlib zstd pcre2 yaml)
  find_program(yeto_default_compiler NAMES c++ g++ clang++ NO_CACHE)
  if(NOT yeto_default_compiler)
    yeto_require_packages(compiler ${libraries})
  endif()
  execute_process(COMMAND "${yeto_default_compiler}" -dumpversion
    OUTPUT_VARIABLE yeto_compiler_version OUTPUT_STRIP_TRAILING_WHITESPACE)
  if(yeto_compiler_version VERSION_LESS 12)  # As on Ubuntu 22.04 and RHEL 9.
    find_program(CMAKE_CXX_COMPILER NAMES g++-12 g++-13 g++-14 /opt/rh/gcc-toolset-14/root/usr/bin/g++)
    if(NOT CMAKE_CXX_COMPILER)
      yeto_require_packages(newer_compiler ${libraries})
    endif()
  endif()
endif()
