// SPDX-License-Identifier: Apache-2.0
#include "yeto/bridge/cancel_scope.h"

#include <utility>

namespace yeto::bridge {
namespace {

thread_local CancelScope* innermost = nullptr;

}  // namespace

CancelScope::CancelScope(std::function<bool()> cancelled)
    : cancelled_(std::move(cancelled)), outer_(innermost) {
  innermost = this;
}

CancelScope::~CancelScope() { innermost = outer_; }

bool CancelScope::is_cancelled() {
  if (innermost == nullptr) {
    return false;
  }
  CancelScope& scope = *innermost;
  scope.seen_ = scope.seen_ || (scope.cancelled_ && scope.cancelled_());
  return scope.seen_;
}

}  // namespace yeto::bridge
