// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/log.h"

#include <atomic>
#include <cstdio>
#include <cstdlib>

#include "yeto/base/clock.h"
#include "yeto/base/terminal.h"

namespace yeto {
namespace {

LogLevel level_from_environment() {
  const char* text = std::getenv("YETO_LOG");
  const std::string_view name = text == nullptr ? "info" : text;
  if (name == "debug") {
    return LogLevel::kDebug;
  }
  if (name == "warn") {
    return LogLevel::kWarn;
  }
  return name == "error" ? LogLevel::kError : LogLevel::kInfo;
}

std::atomic<LogLevel>& level_cell() {
  static std::atomic<LogLevel> level{level_from_environment()};
  return level;
}

}  // namespace

bool log_enabled(LogLevel level) { return level >= level_cell().load(std::memory_order_relaxed); }

void set_log_level(LogLevel level) { level_cell().store(level); }

void log_line(LogLevel level, std::string_view who, std::string_view text) {
  static constexpr const char* kNames[] = {"debug", "info", "warn", "error"};
  if (!log_enabled(level)) {
    return;
  }
  const std::string line =
      strf("{} {} {}: {}\n", utc_text(wall_now()), kNames[static_cast<int>(level)], who, text);
  // stdio locks the stream for each call, so one call keeps the line whole.
  print_err(line);
  std::fflush(stderr);
}

}  // namespace yeto
