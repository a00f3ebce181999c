// SPDX-License-Identifier: Apache-2.0
// The controller's request that a syncer finishes its run.
#pragma once

#include <string>

#include "yeto/base/result.h"
#include "yeto/net/tls.h"
#include "yeto/wire/messages.h"

namespace yeto::sync {

struct FinishRequest {
  std::string endpoint;    // The file in which the syncer has written its address.
  std::string token_file;  // Read only if `tls` is empty.
  net::TlsFiles tls;
  bool insecure = false;  // Allows plain TCP to another machine.
  wire::Finish message;
};

// Blocks until the syncer has accepted the request. Fails with kUnreachable, kRefused, kPermission,
// or the error of reading one of the files.
Status request_finish(const FinishRequest& request);

}  // namespace yeto::sync
