// SPDX-License-Identifier: Apache-2.0
// What a node learns from its surroundings. Thread-safe.
#pragma once

#include <string>

#include "yeto/base/result.h"
#include "yeto/net/address.h"

namespace yeto::fleet {

// The network interface with that address; empty if there is none.
std::string interface_of(const std::string& host);
// A port of that address on which nobody listens now.
Result<net::Address> free_port(const std::string& host);
// Whether EC2 is about to take this spot machine back (instance metadata, version 2). Takes up to
// two seconds; false if it cannot be asked.
bool aws_gives_notice();

}  // namespace yeto::fleet
