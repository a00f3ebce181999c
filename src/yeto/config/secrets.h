// SPDX-License-Identifier: Apache-2.0
// Secrets in texts that leave a machine or are stored. Pure functions.
#pragma once

#include <span>
#include <string>

namespace yeto::config {

// Puts stars over the values of `secrets` (NAME=VALUE) and over what has the shape of a token. The
// length stays, and with it every offset into a log.
void mask_secrets(std::string& text, std::span<const std::string> secrets);

// Of NAME=VALUE, by the name, the shape of the value, or a password in a URL.
bool looks_secret(const std::string& variable);
// By the name of a file, without its folder.
bool looks_like_key_file(const std::string& name);

}  // namespace yeto::config
