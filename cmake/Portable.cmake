# SPDX-License-Identifier: Apache-2.0
# yeto_link_portably(TARGET) links the executable or the module of a wheel so that it starts on any
# Linux with glibc 2.28, whatever glibc it is built on. Only the link step differs.
#
#   libstdc++ is linked statically. libgcc_s stays shared: it must know the machine's loader.
#   Functions that 2.28 lacks are in glibc_fallbacks.c.
#   Functions that got a new symbol version since are linked against stubs without versions, so the
#   loader takes the machine's oldest version. The stubs carry the names of libpthread and libdl,
#   which hold most of these functions before glibc 2.34. They are never loaded.
#
# A symbol that is missing here does no harm at build time: python/yeto/wheel.py then gives the
# wheel a newer tag, and tests/install/test_portable.py names the symbol.
include(CheckCSourceCompiles)

set(yeto_stub_libdl.so.2 dladdr dlclose dlerror dlopen dlsym)
set(yeto_stub_libpthread.so.0 __libc_start_main __pthread_key_create pthread_attr_setstacksize
  pthread_condattr_setclock pthread_create pthread_detach pthread_getspecific pthread_join
  pthread_key_create pthread_key_delete pthread_mutex_trylock pthread_mutexattr_destroy
  pthread_mutexattr_init pthread_mutexattr_settype pthread_once pthread_rwlock_destroy
  pthread_rwlock_init pthread_rwlock_rdlock pthread_rwlock_unlock pthread_rwlock_wrlock
  pthread_setspecific pthread_sigmask exp exp2 fmod fmodf hypot log log2 pow)

if(YETO_STATIC_RUNTIME AND CMAKE_SYSTEM_NAME STREQUAL "Linux")
  execute_process(COMMAND "${CMAKE_CXX_COMPILER}" -print-file-name=libstdc++.a
    OUTPUT_VARIABLE yeto_libstdcxx OUTPUT_STRIP_TRAILING_WHITESPACE)
  check_c_source_compiles([[
    #include <features.h>
    #if __GLIBC_PREREQ(2, 34) && __LP64__ && (__x86_64__ || __aarch64__)
    int main(void) { return 0; }
    #endif]] YETO_NEW_GLIBC)
endif()
if(YETO_NEW_GLIBC AND YETO_STATIC_RUNTIME)
  foreach(library libpthread.so.0 libdl.so.2)
    list(TRANSFORM yeto_stub_${library} REPLACE ".+" "void \\0(void) {}\n" OUTPUT_VARIABLE functions)
    file(CONFIGURE OUTPUT "stubs/${library}.c" CONTENT "${functions}")
    add_library(stub_${library} MODULE "${PROJECT_BINARY_DIR}/stubs/${library}.c")
    target_compile_options(stub_${library} PRIVATE -fno-builtin)
    target_link_options(stub_${library} PRIVATE -nostdlib LINKER:-soname,${library})
  endforeach()
endif()

function(yeto_link_portably target)
  # A shared yaml-cpp throws its exceptions with the system's libstdc++, so we must use the same.
  if(NOT YETO_STATIC_RUNTIME OR NOT IS_ABSOLUTE "${yeto_libstdcxx}" OR NOT YETO_yaml_FILES MATCHES "\\.a$")
    return()
  endif()
  target_link_options(${target} PRIVATE -static-libstdc++ LINKER:--gc-sections)
  get_target_property(type ${target} TYPE)
  if(NOT type STREQUAL "EXECUTABLE")
    # PyTorch loads another libstdc++ into the same process, and the two must share no symbol.
    set(script "${CMAKE_CURRENT_BINARY_DIR}/${target}.map")
    file(CONFIGURE OUTPUT "${script}" CONTENT "{ global: PyInit_*; local: *; };\n")
    target_link_options(${target} PRIVATE "LINKER:--version-script=${script}")
  endif()
  if(YETO_NEW_GLIBC)
    add_library(${target}_glibc OBJECT "${CMAKE_CURRENT_FUNCTION_LIST_DIR}/glibc_fallbacks.c")
    set_target_properties(${target}_glibc PROPERTIES C_STANDARD 11 C_VISIBILITY_PRESET hidden)
    target_compile_definitions(${target}_glibc PRIVATE YETO_${type})
    add_dependencies(${target} stub_libpthread.so.0 stub_libdl.so.2)
    target_link_libraries(${target} PRIVATE ${target}_glibc)
    target_link_options(${target} PRIVATE LINKER:--wrap=__libc_start_main,--push-state,--no-as-needed
      $<TARGET_FILE:stub_libpthread.so.0> $<TARGET_FILE:stub_libdl.so.2> -lm LINKER:--pop-state)
  endif()
endfunction()
