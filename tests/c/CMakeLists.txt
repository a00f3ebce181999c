# SPDX-License-Identifier: Apache-2.0
# yeto.h from C: strict C99, the exported names, the installed files and the example learner.
set(c99_flags -Wall -Wextra -pedantic -Werror)

add_library(c_checks STATIC checks.c)
add_executable(c_learner "${PROJECT_SOURCE_DIR}/examples/c_learner/linear.c")
foreach(target c_checks c_learner)
  set_target_properties(${target} PROPERTIES C_STANDARD 99 C_STANDARD_REQUIRED ON C_EXTENSIONS OFF)
  target_compile_options(${target} PRIVATE ${c99_flags})
  target_link_libraries(${target} PRIVATE yeto_c)
endforeach()
target_link_libraries(c_learner PRIVATE m)
if(YETO_SANITIZE)  # The library needs the C++ part of the sanitizers' runtime.
  set_target_properties(c_learner PROPERTIES LINKER_LANGUAGE CXX)
endif()

add_executable(c_abi_test c_abi_test.cc)
target_link_libraries(c_abi_test PRIVATE c_checks yeto_c yeto_sync_server yeto_store yeto_options
  yeto::dep::gtest)
yeto_compile_fast(c_abi_test tests)
gtest_discover_tests(c_abi_test DISCOVERY_TIMEOUT 60 PROPERTIES TIMEOUT 300 LABELS "c")

if(NOT APPLE)
  add_test(NAME c.exports COMMAND "${CMAKE_COMMAND}" "-DNM=${CMAKE_NM}" "-DLIBRARY=$<TARGET_FILE:yeto_c>"
    "-DHEADER=${PROJECT_SOURCE_DIR}/include/yeto.h" -P "${CMAKE_CURRENT_SOURCE_DIR}/exports.cmake")
  set_tests_properties(c.exports PROPERTIES LABELS "c" TIMEOUT 60)
endif()
# A sanitizer's library cannot be linked by a compiler that knows nothing of it.
if(NOT YETO_SANITIZE)
  add_test(NAME c.install COMMAND "${CMAKE_COMMAND}" "-DBUILD=${PROJECT_BINARY_DIR}"
    "-DPREFIX=${CMAKE_CURRENT_BINARY_DIR}/prefix" "-DCC=${CMAKE_C_COMPILER}"
    "-DINCLUDE=${CMAKE_INSTALL_INCLUDEDIR}" "-DLIB=${CMAKE_INSTALL_LIBDIR}" "-DVERSION=${PROJECT_VERSION}"
    "-DSOURCE=${PROJECT_SOURCE_DIR}/examples/c_learner/linear.c"
    -P "${CMAKE_CURRENT_SOURCE_DIR}/install.cmake")
  set_tests_properties(c.install PROPERTIES LABELS "c" TIMEOUT 120)
endif()
if(Python3_Interpreter_FOUND)
  add_test(NAME c.example COMMAND "${Python3_EXECUTABLE}" "${CMAKE_CURRENT_SOURCE_DIR}/example_test.py"
    "$<TARGET_FILE:yeto>" "$<TARGET_FILE:c_learner>")
  set_tests_properties(c.example PROPERTIES LABELS "c" TIMEOUT 600)
endif()
