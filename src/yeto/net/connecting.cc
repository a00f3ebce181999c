// SPDX-License-Identifier: Apache-2.0
#include <asio/ip/tcp.hpp>
#include <asio/write.hpp>
#include <utility>
#include <vector>

#include "yeto/base/format.h"
#include "yeto/net/connection_impl.h"
#include "yeto/net/proxy.h"

namespace yeto::net {

using asio::ip::tcp;

struct Connecting::Impl : std::enable_shared_from_this<Connecting::Impl> {
  Impl(Loop& of_loop, const Address& of_address, ConnectHandler handler,
       std::shared_ptr<const Tls> of_tls)
      : loop(of_loop),
        address(of_address),
        done(std::move(handler)),
        tls(std::move(of_tls)),
        resolver(of_loop.impl().io),
        socket(of_loop.impl().io) {}

  void start(Nanos timeout) {
    const Result<std::optional<Proxy>> chosen = proxy_for(address);
    if (!chosen) {
      timer = loop.after(
          0, [self = shared_from_this(), error = chosen.error()] { self->end(fail(error)); });
      return;
    }
    proxy = *chosen;
    timer = loop.after(timeout, [self = shared_from_this(), timeout] { self->time_out(timeout); });
    const Address& first_hop = proxy ? proxy->address : address;
    if (const auto literal = literal_endpoint(first_hop)) {
      endpoints.push_back(*literal);
      return try_next();
    }
    resolver.async_resolve(first_hop.host, std::to_string(first_hop.port),
                           [self = shared_from_this()](const asio::error_code& ec,
                                                       const tcp::resolver::results_type& found) {
                             self->on_resolved(ec, found);
                           });
  }

  void time_out(Nanos timeout) {
    if (proving) {
      return end(fail(stalled_connection(address)));
    }
    give_up(ErrorCode::kTimeout, strf("no connection within {}", human_seconds(seconds(timeout))),
            "check host, port and firewall");
  }

  void give_up(ErrorCode code, std::string what, std::string hint) {
    if (proxy) {
      what = strf("through the proxy {}: {}", proxy->address.text(), what);
      hint = strf("check HTTPS_PROXY; to connect directly, add {} to NO_PROXY", address.host);
    }
    end(fail(code, std::move(what), address.text(), std::move(hint)));
  }

  void on_resolved(const asio::error_code& ec, const tcp::resolver::results_type& found) {
    if (ec || found.empty()) {
      return give_up(ErrorCode::kUnreachable,
                     strf("cannot resolve the host name: {}", ec.message()), "check the host name");
    }
    for (const auto& entry : found) {
      endpoints.push_back(entry.endpoint());
    }
    try_next();
  }

  void try_next() {
    if (!done) {
      return;
    }
    socket = tcp::socket(loop.impl().io);
    socket.async_connect(endpoints[next++], [self = shared_from_this()](asio::error_code ec) {
      self->on_connected(ec);
    });
  }

  void on_connected(asio::error_code ec) {
    if (!done) {
      return;
    }
    // A port nobody listens on, out of the range the kernel picks from, can connect to itself.
    asio::error_code ignored;
    if (!ec && socket.local_endpoint(ignored) == socket.remote_endpoint(ignored)) {
      ec = asio::error::connection_refused;
    }
    if (!ec) {
      return proxy ? request_tunnel() : on_open();
    }
    if (next < endpoints.size()) {
      return try_next();
    }
    give_up(ErrorCode::kUnreachable, strf("cannot connect: {}", ec.message()),
            "check that the peer is running and listening on this address");
  }

  void request_tunnel() {
    http = proxy->connect_request(address);
    asio::async_write(socket, asio::buffer(http),
                      [self = shared_from_this()](asio::error_code ec, std::size_t) {
                        self->http.clear();
                        self->read_response(ec);
                      });
  }

  // Byte by byte, so that nothing of what the tunnel carries is taken.
  void read_response(asio::error_code ec) {
    constexpr std::size_t kResponseBytesMax = 16384;
    if (!done) {
      return;
    }
    if (ec) {
      return give_up(ErrorCode::kUnreachable, strf("cannot connect: {}", ec.message()), "");
    }
    if (const bool is_whole = http.ends_with("\r\n\r\n");
        is_whole || http.size() > kResponseBytesMax) {
      const Status opened = proxy->check_response(is_whole ? http : "", address);
      return opened ? on_open() : end(fail(opened.error()));
    }
    http += '\0';
    socket.async_read_some(asio::buffer(&http.back(), 1),
                           [self = shared_from_this()](asio::error_code error, std::size_t) {
                             self->read_response(error);
                           });
  }

  void on_open() {
    const auto connected = std::make_shared<Connection::Impl>(loop, std::move(socket));
    auto handle = std::make_unique<Connection>(connected);
    return tls ? prove(connected, std::move(handle)) : end(std::move(handle));
  }

  // The handshake. Another endpoint of the same name would show the same certificate, so a failure
  // is the end.
  void prove(const std::shared_ptr<Connection::Impl>& connected,
             std::unique_ptr<Connection> handle) {
    proving = std::move(handle);
    proving->set_close_handler([self = shared_from_this()](const Error& error) {
      Error told = error;
      told.where = self->address.text();
      self->end(fail(std::move(told)));
    });
    connected->start_tls(tls, TlsEngine::Side::kConnects, [self = shared_from_this()] {
      if (self->proving) {
        self->proving->set_close_handler(nullptr);
        self->end(std::move(self->proving));
      }
    });
  }

  void end(Result<std::unique_ptr<Connection>> result) {
    loop.cancel(timer);
    const auto handler = std::exchange(done, nullptr);
    close();
    if (handler) {
      handler(std::move(result));
    }
  }

  void close() {
    asio::error_code ignored;
    resolver.cancel();
    socket.close(ignored);
    proving.reset();
  }

  Loop& loop;
  Address address;
  std::optional<Proxy> proxy;
  std::string http;  // The request to the proxy, and then its response.
  ConnectHandler done;
  const std::shared_ptr<const Tls> tls;
  std::unique_ptr<Connection> proving;  // during the handshake
  tcp::resolver resolver;
  tcp::socket socket;
  std::vector<tcp::endpoint> endpoints;
  std::size_t next = 0;
  TimerId timer = 0;
};

Connecting::Connecting(std::shared_ptr<Impl> impl) : impl_(std::move(impl)) {}

Connecting::~Connecting() {
  impl_->loop.cancel(impl_->timer);
  const auto dropped = std::exchange(impl_->done, nullptr);
  impl_->close();
}

Error stalled_connection(const Address& peer) {
  return {ErrorCode::kTimeout,
          "the connection opens, but then stalls; the network path probably drops large packets "
          "(an MTU problem, common with VPNs and tunnels)",
          peer.text(),
          "lower this machine's MTU, for example with: sudo ip link set dev DEVICE mtu 1280; if "
          "that does not help, check that the peer is not frozen"};
}

std::unique_ptr<Connecting> connect(Loop& loop, const Address& address, Nanos timeout,
                                    ConnectHandler done, std::shared_ptr<const Tls> tls) {
  auto impl = std::make_shared<Connecting::Impl>(loop, address, std::move(done), std::move(tls));
  impl->start(timeout);
  return std::make_unique<Connecting>(std::move(impl));
}

}  // namespace yeto::net
