# SPDX-License-Identifier: Apache-2.0
# Finds the licence texts of the libraries that a wheel bundles.

function(yeto_license_files folder result)
  file(GLOB files LIST_DIRECTORIES false "${folder}/LICEN[CS]E*" "${folder}/COPYING*")
  set(${result} "${files}" PARENT_SCOPE)
endfunction()

# Debian's file has the short licences, and refers to the long ones. Where it names the GPL, that is
# for its packaging, for parts that Yeto does not use, or an alternative.
function(yeto_debian_licenses copyright result)
  file(READ "${copyright}" text)
  string(REGEX MATCHALL "/usr/share/common-licenses/(Apache-2.0|BSD|CC0-1.0|MPL-2.0)" common "${text}")
  file(GLOB files "${copyright}" ${common})
  set(${result} "${files}" PARENT_SCOPE)
endfunction()

# For the library that yeto_library() has found in the folder INCLUDE.
function(yeto_system_licenses include result)
  file(GLOB conda_record "${YETO_CONDA_PREFIX}/conda-meta/${LIB_CONDA}-[0-9]*.json")
  if(conda_record)  # conda keeps licences in its package cache.
    file(READ "${conda_record}" record)
    string(JSON package ERROR_VARIABLE ignored GET "${record}" extracted_package_dir)
    file(GLOB_RECURSE files "${package}/info/licenses/*")
  elseif(include MATCHES "^/usr/(include|share)" AND EXISTS "/usr/share/doc/${LIB_APT}/copyright")
    yeto_debian_licenses("/usr/share/doc/${LIB_APT}/copyright" files)
  elseif(include MATCHES "^/usr/include")
    execute_process(COMMAND rpm --query --licensefiles --file "${include}/${LIB_HEADER}"
      OUTPUT_VARIABLE listing ERROR_QUIET)
    string(REGEX MATCHALL "/usr/share/[^\n]+" files "${listing}")
  else()  # Homebrew links each header to a prefix of its own.
    file(REAL_PATH "${include}/${LIB_HEADER}" header)
    string(REGEX REPLACE "/include/.*" "" prefix "${header}")
    yeto_license_files("${prefix}" files)
  endif()
  set(${result} "${files}" PARENT_SCOPE)
endfunction()

# nanobind contains tsl::robin_map, whose licence is only the first comment of its headers.
function(yeto_nanobind_licenses result)
  get_filename_component(package "${nanobind_DIR}" DIRECTORY)
  file(GLOB_RECURSE files "${package}-*.dist-info/LICENSE")
  set(header "${package}/ext/robin_map/include/tsl/robin_map.h")
  if(EXISTS "${header}")
    file(READ "${header}" text)
    string(REGEX MATCH "^[^#]+" comment "${text}")
    file(WRITE "${PROJECT_BINARY_DIR}/LICENSE.robin_map" "${comment}")
    list(APPEND files "${PROJECT_BINARY_DIR}/LICENSE.robin_map")
  endif()
  set(${result} "${files}" PARENT_SCOPE)
endfunction()
