# SPDX-License-Identifier: Apache-2.0
# yeto_library(NAME ...) makes the target yeto::dep::NAME from the first of these that is new enough:
# the system's copy, third_party/NAME of a source archive, or a download (Fetch.cmake).
#
#   TITLE, APT, CONDA      its name in messages, and its Debian and conda-forge packages
#   HEADER, SUFFIX, HINTS  the file that is searched, its subfolder of include/, and more prefixes
#   MINIMUM, BELOW         the versions that fit
#   VERSION_IN, VERSION    files beside HEADER, and for each part of the version the text before it
#   URL, SHA256, ROOT      one archive or several plain files, and the project's subfolder in the archive
#   OPTIONAL               the build continues without it
# A header-only library:
#   PARTS, PARTS_IN        its files and folders, and where the archive has them
# A compiled library:
#   LINK                   its libraries, in link order
#   CMAKE or CONFIGURE     arguments for CMake, or for OpenSSL's Configure
#
# It sets YETO_NAME_PARTS, YETO_NAME_FILES (what is linked) and YETO_NAME_LICENSES, and appends NAME to
# YETO_BUNDLED if its code becomes part of a wheel. Call yeto_check_libraries() after the last one.
include("${CMAKE_CURRENT_LIST_DIR}/Fetch.cmake")
include("${CMAKE_CURRENT_LIST_DIR}/Licenses.cmake")

option(YETO_ALLOW_FETCH "Download a library that is missing or too old" ON)
option(YETO_REQUIRE_STATIC "Treat a library that the system has only as a shared one as missing" OFF)

# conda's compiler has a C library of its own, which the system's headers and libraries do not fit.
get_filename_component(yeto_compiler_prefix "${CMAKE_CXX_COMPILER}/../.." ABSOLUTE)
if(EXISTS "${yeto_compiler_prefix}/conda-meta")
  set(YETO_CONDA_PREFIX "${yeto_compiler_prefix}")
endif()

function(yeto_read_version folder result)
  set(text "")
  foreach(name IN LISTS LIB_VERSION_IN)
    if(EXISTS "${folder}/${name}")
      file(READ "${folder}/${name}" content)
      string(APPEND text "${content}")
    endif()
  endforeach()
  set(numbers "")
  foreach(label IN LISTS LIB_VERSION)
    if(text MATCHES "${label}[ \t\"]*([0-9][0-9.]*)")
      list(APPEND numbers "${CMAKE_MATCH_1}")
    endif()
  endforeach()
  list(JOIN numbers . version)
  set(${result} "${version}" PARENT_SCOPE)
endfunction()

# Searches PREFIX, or the system if that is empty. Sets `include` and `files` if the library fits, and
# `problem` if it is there but does not.
function(yeto_find_in prefix)
  set(search HINTS ${LIB_HINTS})
  if(prefix)
    set(search PATHS "${prefix}" NO_DEFAULT_PATH NO_CMAKE_FIND_ROOT_PATH)
  endif()
  find_path(header_folder "${LIB_HEADER}" ${search} PATH_SUFFIXES include include/${LIB_SUFFIX} ${LIB_SUFFIX} NO_CACHE)
  if(NOT header_folder)
    return()
  endif()
  get_filename_component(header_folder "${header_folder}" ABSOLUTE)
  yeto_read_version("${header_folder}" version)
  if(LIB_MINIMUM AND ("0${version}" VERSION_LESS LIB_MINIMUM OR (LIB_BELOW AND version VERSION_GREATER_EQUAL LIB_BELOW)))
    set(problem "${header_folder} has version '${version}'" PARENT_SCOPE)
    return()
  endif()
  if(NOT prefix)  # Prefer the libraries that belong to these headers.
    list(APPEND search "${header_folder}/..")
  endif()
  set(found "")
  foreach(library IN LISTS LIB_LINK)
    set(names ${library})
    if(YETO_STATIC_RUNTIME)
      list(PREPEND names lib${library}.a)
    endif()
    unset(library_file)
    find_library(library_file NAMES ${names} NAMES_PER_DIR ${search}
      PATH_SUFFIXES lib/${CMAKE_LIBRARY_ARCHITECTURE} lib64 lib NO_CACHE)
    if(NOT library_file)
      return()
    elseif(YETO_REQUIRE_STATIC AND NOT library_file MATCHES "\\.a$")
      set(problem "${library_file} is not a static library" PARENT_SCOPE)
      return()
    endif()
    list(APPEND found "${library_file}")
  endforeach()
  set(include "${header_folder}" PARENT_SCOPE)
  set(files "${found}" PARENT_SCOPE)
endfunction()

function(yeto_record_missing problem failed_downloads)
  if(LIB_OPTIONAL)
    message(WARNING "Building without ${LIB_TITLE}, which was neither found nor downloaded. ${failed_downloads}")
    return()
  endif()
  if(problem)  # Its package is installed already, so naming that would not help.
    set_property(GLOBAL APPEND PROPERTY yeto_missing "${LIB_TITLE} (${problem})")
  else()
    set_property(GLOBAL APPEND PROPERTY yeto_missing "${LIB_TITLE}")
    set_property(GLOBAL APPEND PROPERTY yeto_missing_packages ${LIB_APT})
  endif()
  set_property(GLOBAL APPEND PROPERTY yeto_failed_downloads ${failed_downloads})
endfunction()

function(yeto_library name)
  cmake_parse_arguments(LIB "OPTIONAL" "TITLE;APT;CONDA;HEADER;SUFFIX;MINIMUM;BELOW;ROOT;PARTS_IN"
    "HINTS;VERSION_IN;VERSION;URL;SHA256;PARTS;LINK;CMAKE;CONFIGURE" ${ARGN})
  add_library(yeto_dep_${name} INTERFACE)
  add_library(yeto::dep::${name} ALIAS yeto_dep_${name})
  foreach(variable include files problem failed_downloads own_prefix)
    set(${variable} "")
  endforeach()

  if(LIB_CONDA)
    yeto_find_in("${YETO_CONDA_PREFIX}")
  else()
    yeto_find_in("")
  endif()
  if(NOT include)
    set(own_prefix "${PROJECT_SOURCE_DIR}/third_party/${name}")
    yeto_find_in("${own_prefix}")
  endif()
  if(NOT include)
    string(MD5 key "${LIB_SHA256} ${LIB_CMAKE} ${LIB_CONFIGURE} ${CMAKE_CXX_COMPILER}")
    set(own_prefix "${PROJECT_BINARY_DIR}/libraries/${name}-${key}")
    if(YETO_ALLOW_FETCH AND NOT EXISTS "${own_prefix}/complete")
      yeto_fetch("${own_prefix}" failed_downloads)
    endif()
    if(EXISTS "${own_prefix}/complete")
      yeto_find_in("${own_prefix}")
    endif()
  endif()
  if(NOT include)
    yeto_record_missing("${problem}" "${failed_downloads}")
    return()
  endif()
  message(STATUS "Found ${LIB_TITLE}: ${include}")

  if(own_prefix)
    file(GLOB licenses "${own_prefix}/licenses/*")
    # An older copy may share its folder with another library that is used, so this one comes first.
    include_directories(BEFORE SYSTEM "${include}")
  else()
    yeto_system_licenses("${include}" licenses)
  endif()
  target_include_directories(yeto_dep_${name} SYSTEM INTERFACE "${include}")
  target_link_libraries(yeto_dep_${name} INTERFACE ${files})
  if(YETO_STATIC_RUNTIME AND NOT APPLE)
    # Debian's archives are not position-independent: a module takes them only if it exports none of it.
    foreach(library IN LISTS LIB_LINK)
      target_link_options(yeto_dep_${name} INTERFACE "LINKER:--exclude-libs,lib${library}.a")
    endforeach()
  endif()

  list(TRANSFORM LIB_PARTS PREPEND "${include}/")
  set(YETO_${name}_PARTS "${LIB_PARTS}" PARENT_SCOPE)
  set(YETO_${name}_FILES "${files}" PARENT_SCOPE)
  set(YETO_${name}_LICENSES "${licenses}" PARENT_SCOPE)
  if(LIB_PARTS OR files MATCHES "\\.a$")
    set(YETO_BUNDLED ${YETO_BUNDLED} ${name} PARENT_SCOPE)
  endif()
endfunction()

# Ends the build with one line that names all missing libraries.
function(yeto_check_libraries)
  get_property(missing GLOBAL PROPERTY yeto_missing)
  get_property(packages GLOBAL PROPERTY yeto_missing_packages)
  get_property(downloads GLOBAL PROPERTY yeto_failed_downloads)
  if(NOT missing)
    return()
  endif()
  list(JOIN missing ", " missing)
  list(JOIN packages " " packages)
  list(JOIN downloads ", " downloads)
  set(advice "Set YETO_ALLOW_FETCH=ON to download them.")
  if(downloads)
    set(advice "These downloads failed: ${downloads}. Put the files into a folder, and set YETO_SOURCE_MIRROR to it.")
  endif()
  if(packages AND NOT YETO_CONDA_PREFIX)
    string(APPEND advice " On Debian and Ubuntu, you can also run `sudo apt-get install ${packages}`.")
  endif()
  yeto_fail_for_missing("${missing}" "${advice}")
endfunction()
