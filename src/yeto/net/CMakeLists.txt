# SPDX-License-Identifier: Apache-2.0
yeto_room(net
  WARM address.cc asio_impl.cc authority.cc connecting.cc connection.cc connection_tls.cc
    handover.cc http_server.cc listener.cc loop.cc proxy.cc shared_work.cc tls.cc tls_engine.cc
  # It needs the kernel's <linux/tcp.h>, which clashes with the C library's that Asio includes.
  SEPARATE socket_tuning.cc
  LIBS yeto::dep::threads
  PRIVATE_LIBS yeto::dep::asio yeto::dep::tls
  TESTS net_test.cc pressure_test.cc http_server_test.cc proxy_test.cc tls_test.cc
  FUZZ http_head_fuzz.cc tls_engine_fuzz.cc)
