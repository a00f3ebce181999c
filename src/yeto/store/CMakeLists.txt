# SPDX-License-Identifier: Apache-2.0
yeto_room(store
  SOURCES local_folder.cc object_store.cc remote_store_json.cc shared_folder.cc snapshots_json.cc
    transfer.cc
  DEPS bridge
  PRIVATE_LIBS yeto::dep::json
  TESTS remote_store_test.cc shared_folder_test.cc store_test.cc transfer_test.cc
  FUZZ store_key_fuzz.cc)
