// SPDX-License-Identifier: Apache-2.0
// Passes an accepted socket to another process, with the bytes that were read from it. An inbox is
// an abstract Unix socket, so it exists on Linux only. For the .cc files of this room only.
#pragma once

#include <asio/local/datagram_protocol.hpp>
#include <string>

#include "yeto/base/bytes.h"

namespace yeto::net {

using Inbox = asio::local::datagram_protocol;

// What a peer that wants to be handed over has in its ClientHello: a protocol name for ALPN.
inline constexpr std::string_view kHandoverProtocol = "\x0dyeto-handover";

Inbox::endpoint inbox_named(const std::string& name);
// Never waits. Nothing happens if there is no such inbox, or if it is full.
void send_socket(Inbox::socket& from, const std::string& name, int socket, ByteView bytes);
// The next socket, or -1. `bytes` has room for those that come with it, and is cut to them.
int receive_socket(Inbox::socket& inbox, Bytes& bytes);

}  // namespace yeto::net
