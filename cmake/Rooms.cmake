# SPDX-License-Identifier: Apache-2.0
# yeto_group(NAME modules…)
#   Adds the modules' folders. Their sources are compiled together, into one static library.
#
# yeto_room(NAME [SOURCES …] [WARM …] [HOT …] [SEPARATE …] [DEPS modules …] [LIBS yeto::dep::… …]
#           [PRIVATE_LIBS …] [TESTS *_test.cc …] [TEST_DEPS modules …] [FUZZ *_fuzz.cc …])
#   One folder is one module: the target yeto_NAME to link, and the program NAME_tests with all its
#   tests (a slash in NAME becomes an underscore).
#   SOURCES are cold files; CompileTime.cmake explains cold, WARM and HOT.
#   SEPARATE files are each compiled alone, without the precompiled header. Only they may have
#   compile options of their own.
#   DEPS are the modules whose headers it may include (base is implied). tests/layering checks the
#   includes against build/arrows.txt, which is written here.
#   TEST_DEPS are modules that only the tests use.
#   PRIVATE_LIBS are third parties that only its .cc files see, tests included.
include_guard()

add_library(yeto_options INTERFACE)
target_compile_options(yeto_options INTERFACE -Wall -Wextra -Wpedantic -Wshadow -Wnon-virtual-dtor)
if(YETO_WERROR)
  target_compile_options(yeto_options INTERFACE -Werror)
endif()
# g++ 12 reports -Wrestrict wrongly for `"text" + std::string` (GCC bug 105651).
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 13)
  target_compile_options(yeto_options INTERFACE -Wno-restrict)
endif()
if(CMAKE_CXX_COMPILER_ID MATCHES Clang)
  # Clang sees that std::stable_sort of libstdc++ 12 calls a function that it calls deprecated itself.
  target_compile_options(yeto_options INTERFACE -Wthread-safety -Wno-deprecated-declarations)
endif()
# A fused multiply-add would give other bits on the processors that have it.
target_compile_options(yeto_options INTERFACE -ffp-contract=off)
target_compile_definitions(yeto_options INTERFACE YETO_VERSION="${PROJECT_VERSION}")
target_include_directories(yeto_options INTERFACE "${PROJECT_SOURCE_DIR}/src")
if(YETO_SANITIZE)
  # With the address sanitizer g++ 12 takes all of std::regex for uninitialised (GCC bug 105562).
  if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 13)
    target_compile_options(yeto_options INTERFACE $<$<COMPILE_LANGUAGE:CXX>:-Wno-maybe-uninitialized>)
  endif()
  add_compile_options(-fsanitize=${YETO_SANITIZE} -fno-omit-frame-pointer)
  add_link_options(-fsanitize=${YETO_SANITIZE})
endif()

include(CompileTime)

# Two linkers at once, not more: test programs under sanitizers are large and CI has two cores.
set_property(GLOBAL PROPERTY JOB_POOLS link_pool=2)
set(CMAKE_JOB_POOL_LINK link_pool)

set_property(GLOBAL PROPERTY YETO_ARROWS "")

function(yeto_target_name room out)
  string(REPLACE "/" "_" flat "${room}")
  set(${out} "yeto_${flat}" PARENT_SCOPE)
endfunction()

function(yeto_group name)
  set(YETO_GROUP yeto_group_${name})
  add_library(${YETO_GROUP} STATIC)
  set_target_properties(${YETO_GROUP} PROPERTIES LINKER_LANGUAGE CXX)
  foreach(module IN LISTS ARGN)
    add_subdirectory(${module})
  endforeach()
endfunction()

# Adds files to an object library of the current group, which is made on first use.
function(yeto_add_to_unit unit kind files libraries)
  if(NOT files)
    return()
  endif()
  if(NOT TARGET ${unit})
    add_library(${unit} OBJECT)
    yeto_compile_fast(${unit} ${kind})
    target_sources(${YETO_GROUP} PRIVATE $<TARGET_OBJECTS:${unit}>)
  endif()
  target_sources(${unit} PRIVATE ${files})
  target_link_libraries(${unit} PRIVATE yeto_options ${YETO_COMMON_LIBRARIES} ${libraries})
endfunction()

function(yeto_room room)
  cmake_parse_arguments(R "" ""
    "SOURCES;WARM;HOT;SEPARATE;DEPS;LIBS;PRIVATE_LIBS;TESTS;TEST_DEPS;FUZZ" ${ARGN})
  yeto_target_name(${room} target)
  add_library(${target} ALIAS ${YETO_GROUP})
  set(libraries ${R_LIBS} ${R_PRIVATE_LIBS})
  yeto_add_to_unit(${YETO_GROUP}_cold cold "${R_SOURCES}" "${libraries}")
  yeto_add_to_unit(${YETO_GROUP}_warm warm "${R_WARM}" "${libraries}")
  yeto_add_to_unit(${YETO_GROUP}_hot hot "${R_HOT}" "${libraries}")
  yeto_add_to_unit(${target}_separate separate "${R_SEPARATE}" "${libraries}")
  target_link_libraries(${YETO_GROUP} PUBLIC ${R_LIBS} PRIVATE ${R_PRIVATE_LIBS} ${YETO_HEADER_CODE})
  if(NOT room STREQUAL "base")
    list(APPEND R_DEPS base)
  endif()
  foreach(dep IN LISTS R_DEPS)
    yeto_target_name(${dep} dep_target)
    if(NOT TARGET ${dep_target})
      message(FATAL_ERROR "${room} uses ${dep}, which must come before it in src/yeto/CMakeLists.txt")
    endif()
    get_target_property(dep_group ${dep_target} ALIASED_TARGET)
    if(NOT dep_group STREQUAL YETO_GROUP)
      target_link_libraries(${YETO_GROUP} PUBLIC ${dep_group})
    endif()
  endforeach()
  list(JOIN R_DEPS " " arrows)
  list(JOIN R_TEST_DEPS " " test_arrows)
  set_property(GLOBAL APPEND PROPERTY YETO_ARROWS "${room}: ${arrows} | ${test_arrows}")

  if(YETO_TESTS AND R_TESTS)
    string(REPLACE "/" "_" name "${room}_tests")
    add_executable(${name} ${R_TESTS})
    target_link_libraries(${name} PRIVATE ${target} ${R_PRIVATE_LIBS} yeto_options yeto::dep::gtest)
    yeto_compile_fast(${name} tests)
    foreach(dep IN LISTS R_TEST_DEPS)
      yeto_target_name(${dep} dep_target)
      target_link_libraries(${name} PRIVATE ${dep_target})
    endforeach()
    set(seconds 300)
    if(room MATCHES "/sim$")  # Their searches take minutes, and run beside other tests.
      set(seconds 3600)
    endif()
    gtest_discover_tests(${name} DISCOVERY_MODE PRE_TEST DISCOVERY_TIMEOUT 60
      PROPERTIES TIMEOUT ${seconds} LABELS "${room}")
  endif()
  if(YETO_FUZZ)
    foreach(source IN LISTS R_FUZZ)
      get_filename_component(name ${source} NAME_WE)
      add_executable(${name} ${source})
      target_link_libraries(${name} PRIVATE ${target} ${R_PRIVATE_LIBS} yeto_options)
      target_link_options(${name} PRIVATE -fsanitize=fuzzer)
      yeto_compile_fast(${name} cold)
    endforeach()
  endif()
endfunction()

function(yeto_write_arrows)
  get_property(lines GLOBAL PROPERTY YETO_ARROWS)
  list(JOIN lines "\n" text)
  file(WRITE "${PROJECT_BINARY_DIR}/arrows.txt" "${text}\n")
endfunction()
