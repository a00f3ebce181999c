// SPDX-License-Identifier: Apache-2.0
// CancelScope: lets Ctrl-C end a download or an upload, however deep below a command it is made.
//
// While one lives, calls of any Bridge by its thread ask `cancelled` ten times a second. After the
// first yes they fail with kClosed, and it is not asked again: Python tells of a signal only once.
// Other threads, and calls after its end, are not touched: what has to clean up still can.
#pragma once

#include <functional>

namespace yeto::bridge {

class CancelScope {
 public:
  // An empty function never cancels. An inner scope hides the outer one.
  explicit CancelScope(std::function<bool()> cancelled);
  ~CancelScope();
  CancelScope(const CancelScope&) = delete;
  CancelScope& operator=(const CancelScope&) = delete;

  // Of the calling thread; false outside a scope.
  static bool is_cancelled();

 private:
  const std::function<bool()> cancelled_;
  CancelScope* const outer_;
  bool seen_ = false;
};

}  // namespace yeto::bridge
