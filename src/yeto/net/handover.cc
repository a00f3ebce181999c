// SPDX-License-Identifier: Apache-2.0
#include "yeto/net/handover_impl.h"

#include <sys/socket.h>

#include <array>
#include <cstring>

namespace yeto::net {
namespace {

// A datagram with one descriptor.
struct SocketMessage {
  explicit SocketMessage(ByteView bytes)
      : data{const_cast<std::uint8_t*>(bytes.data()), bytes.size()} {
    header.msg_iov = &data;
    header.msg_iovlen = 1;
    header.msg_control = control.data();
    header.msg_controllen = CMSG_LEN(sizeof(int));
  }
  cmsghdr* rights() { return CMSG_FIRSTHDR(&header); }

  iovec data;
  alignas(cmsghdr) std::array<char, 32> control{};
  msghdr header{};
};

}  // namespace

Inbox::endpoint inbox_named(const std::string& name) {
  constexpr std::size_t kNameBytesMax = 90;
  return {std::string(1, '\0') + "yeto/" + name.substr(0, kNameBytesMax)};
}

void send_socket(Inbox::socket& from, const std::string& name, int socket, ByteView bytes) {
  asio::error_code ec;
  from.connect(inbox_named(name), ec);
  SocketMessage message(bytes);
  message.rights()->cmsg_len = CMSG_LEN(sizeof socket);
  message.rights()->cmsg_level = SOL_SOCKET;
  message.rights()->cmsg_type = SCM_RIGHTS;
  std::memcpy(CMSG_DATA(message.rights()), &socket, sizeof socket);
  ::sendmsg(from.native_handle(), &message.header, MSG_DONTWAIT);
}

int receive_socket(Inbox::socket& inbox, Bytes& bytes) {
  SocketMessage message(bytes);
  const ssize_t size = ::recvmsg(inbox.native_handle(), &message.header, MSG_DONTWAIT);
  int socket = -1;
  if (size >= 0 && message.rights() != nullptr && message.rights()->cmsg_type == SCM_RIGHTS) {
    std::memcpy(&socket, CMSG_DATA(message.rights()), sizeof socket);
    bytes.resize(static_cast<std::size_t>(size));
  }
  return socket;
}

}  // namespace yeto::net
