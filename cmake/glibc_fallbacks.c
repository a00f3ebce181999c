// SPDX-License-Identifier: Apache-2.0
// What newer headers, libstdc++ and OpenSSL call and glibc 2.28 lacks: see Portable.cmake. For
// x86-64 and AArch64. All of it is hidden, so other code in the process keeps the system's
// functions.
#undef _GNU_SOURCE  // With it, the headers would turn strtol into __isoc23_strtol here too.
#include <dlfcn.h>
#include <inttypes.h>
#include <linux/fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// glibc 2.32. Zero means that there may be threads, which is always safe to assume.
char __libc_single_threaded = 0;

// glibc 2.33. On these processors struct stat is the kernel's.
int fstatat(int folder, const char* path, void* out, int flags) {
  return (int)syscall(SYS_newfstatat, folder, path, out, flags);
}
int fstat(int file, void* out) { return (int)syscall(SYS_fstat, file, out); }
int stat(const char* path, void* out) { return fstatat(AT_FDCWD, path, out, 0); }
int lstat(const char* path, void* out) { return fstatat(AT_FDCWD, path, out, AT_SYMLINK_NOFOLLOW); }
int fstat64(int file, void* out) { return fstat(file, out); }
int stat64(const char* path, void* out) { return stat(path, out); }
int lstat64(const char* path, void* out) { return lstat(path, out); }

// glibc 2.30. The system's function is used if there is one: the fallback waits by the wall clock,
// and so too long if that is set back meanwhile.
static int (*system_clockwait)(pthread_cond_t*, pthread_mutex_t*, clockid_t,
                               const struct timespec*);
__attribute__((constructor)) static void find_clockwait(void) {
  system_clockwait = dlsym(NULL, "pthread_cond_clockwait");
  dlerror();  // Clears the error if it was not found.
}
int pthread_cond_clockwait(pthread_cond_t* condition, pthread_mutex_t* mutex, clockid_t clock,
                           const struct timespec* end) {
  if (system_clockwait != NULL) {
    return system_clockwait(condition, mutex, clock, end);
  }
  struct timespec now, wall;
  clock_gettime(clock, &now);
  clock_gettime(CLOCK_REALTIME, &wall);
  const long second = 1000000000;
  const long nanos = wall.tv_nsec + end->tv_nsec - now.tv_nsec + second;  // Never negative.
  wall.tv_sec += end->tv_sec - now.tv_sec - 1 + nanos / second;
  wall.tv_nsec = nanos % second;
  return pthread_cond_timedwait(condition, mutex, &wall);
}

// glibc 2.36, for std::random_device.
uint32_t arc4random(void) {
  uint32_t value;
  if (getentropy(&value, sizeof value) != 0) {
    abort();
  }
  return value;
}

// glibc 2.38. They differ from the older functions only in reading the prefix 0b.
#define YETO_ISOC23(name)                                                                 \
  __typeof__(name("", NULL, 0)) __isoc23_##name(const char* text, char** end, int base) { \
    return name(text, end, base);                                                         \
  }
YETO_ISOC23(strtol)
YETO_ISOC23(strtoll)
YETO_ISOC23(strtoul)
YETO_ISOC23(strtoull)
YETO_ISOC23(strtoimax)
YETO_ISOC23(strtoumax)
int __isoc23_sscanf(const char* text, const char* format, ...) {
  va_list arguments;
  va_start(arguments, format);
  const int count = vsscanf(text, format, arguments);
  va_end(arguments);
  return count;
}

#ifdef YETO_EXECUTABLE
// Since glibc 2.34 the start-up code leaves a program's constructors to the library. An older one
// runs them only through the argument `init`, which newer ones still honour.
typedef void Constructor(int, char**, char**);
extern Constructor* __init_array_start[];
extern Constructor* __init_array_end[];

static void run_constructors(int argc, char** argv, char** environment) {
  for (Constructor** next = __init_array_start; next != __init_array_end; ++next) {
    (*next)(argc, argv, environment);
  }
}

int __real___libc_start_main(void*, int, char**, Constructor*, void*, void*, void*);
int __wrap___libc_start_main(void* program, int argc, char** argv, Constructor* init, void* fini,
                             void* loader_fini, void* stack_end) {
  return __real___libc_start_main(program, argc, argv, init ? init : run_constructors, fini,
                                  loader_fini, stack_end);
}
#endif
