// SPDX-License-Identifier: Apache-2.0
// Parent: the adapter or snapshot that a run begins from, brought here and checked. Thread-safe.
#pragma once

#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/signature.h"
#include "yeto/base/result.h"
#include "yeto/lineage/recipe.h"

namespace yeto::lineage {

// By what its bytes are trusted. What comes from elsewhere needs one of the two.
struct ParentTrust {
  std::optional<Sha256> tree_sha256;          // of its files
  std::optional<artifact::PublicKey> signer;  // who must have signed its manifest
};

struct Parent {
  std::filesystem::path folder;
  bool snapshot = false;  // of an island: with the optimizer's state and the place in the rows
  // What it says of itself; of a snapshot and of an adapter that yeto has not made only kind, base
  // and files.
  artifact::Manifest manifest;
  Recipe recipe;
  // Flags of `yeto launch`, without dashes, that make an adapter of the same form. Empty for a
  // snapshot.
  std::map<std::string, std::string> form;
};

// What a child names its parent by: of an artifact, a snapshot or an adapter of PEFT. kNotFound,
// kDamaged.
Result<artifact::Manifest> read_parent_manifest(const std::filesystem::path& folder);

// `place`: a folder, the URL of a store, or hf://org/name@COMMIT. What is remote is brought into
// `scratch`, an empty folder. kConfig for a Hub model without a full commit; kPermission for a
// remote one without trust; kDamaged where trust fails or a file is not what the manifest says;
// kModel for what is no LoRA adapter, or pickled; kNotFound; errors of store and Hub.
Result<Parent> open_parent(const std::string& place, const ParentTrust& trust,
                           const std::filesystem::path& scratch);

}  // namespace yeto::lineage
