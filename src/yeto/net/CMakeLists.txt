# SPDX-License-Identifier: Apache-2.0
yeto_room(net
  SOURCES address.cc asio_impl.cc authority.cc connecting.cc connection.cc
    connection_tls.cc http_server.cc listener.cc loop.cc tls.cc tls_engine.cc socket_tuning.cc
  LIBS yeto::dep::threads
  PRIVATE_LIBS yeto::dep::asio yeto::dep::tls
  TESTS net_test.cc pressure_test.cc http_server_test.cc tls_test.cc
  FUZZ http_head_fuzz.cc tls_engine_fuzz.cc)
if(TARGET tls_engine_fuzz)
  target_link_libraries(tls_engine_fuzz PRIVATE yeto::dep::tls)
endif()
if(YETO_TESTS)
  target_link_libraries(tls_test PRIVATE yeto::dep::tls)
endif()
