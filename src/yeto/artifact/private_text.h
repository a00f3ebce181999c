// SPDX-License-Identifier: Apache-2.0
// A result may be published, so it has only the digest, "sha256:HEX", of a prompt, a service's URL
// or a local path. The machine that launched the run keeps the prompts and paths that later
// commands need, in $YETO_HOME/private/HEX. Thread-safe.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/signature.h"

namespace yeto::artifact {

// Returns the digest, and keeps the text, unless this is a node or Yeto's home is read-only.
std::string keep_text(std::string_view text);
// The text of a digest, if this machine has kept it. Any other text is returned as it is.
std::optional<std::string> kept_text(const std::string& recorded);

// The value of a recipe's field, with digests in place of its private texts.
JsonText public_value(std::string_view field, const JsonText& value);
// Does that in the recipe, the differences from parents, and the names of rewards.
void replace_private_texts(Manifest& manifest);

// Before an upload: if an adapter names its base by an absolute path, it gets "./NAME" instead, and
// is sealed again, with `key` unless that is null. Returns the manifest. Errors of seal().
Result<Manifest> remove_base_path(const std::filesystem::path& folder, const SigningKey* key);

// The folder of a local base model, if this machine has kept its path and it is still there.
std::optional<std::string> local_base_folder(const BasePart& base);

}  // namespace yeto::artifact
