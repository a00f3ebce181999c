// SPDX-License-Identifier: Apache-2.0
// What a node learns from its surroundings. Thread-safe.
#pragma once

#include <string>

#include <filesystem>
#include <functional>
#include "yeto/base/clock.h"
#include "yeto/base/result.h"
#include "yeto/fleet/relay/messages.h"
#include "yeto/net/address.h"

namespace yeto::fleet {

// The network interface with that address; empty if there is none.
std::string interface_of(const std::string& host);
// A port of that address on which nobody listens now.
Result<net::Address> free_port(const std::string& host);
// Whether EC2 is about to take this spot machine back (instance metadata, version 2). Takes up to
// two seconds; false if it cannot be asked.
bool aws_gives_notice();
// The address that the URL in `url_file` gives. Takes up to ten seconds. kUnreachable, kConfig.
Result<net::Address> read_signpost(const std::filesystem::path& url_file);
// By messages that grow until one takes a second. `probe` sends so many bytes and has so many sent
// back. Rates are the best seen; several streams may reach more.
Result<LinkRates> measure_link(const std::function<Status(std::size_t up, std::size_t down)>& probe,
                               const std::function<Nanos()>& clock = monotonic_now);

}  // namespace yeto::fleet
