// SPDX-License-Identifier: Apache-2.0
// The images that rows name: the forms of a reference, and which files a row may reach. Python
// decodes them. Reads in the caller's thread.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

inline constexpr Names kImageFields = "images image";
inline constexpr Names kImagePartTypes = "image image_url input_image";
// The members of a content part or of a struct that hold its image. The first that is set counts.
inline constexpr Names kImageMembers = "bytes base64 data image image_url source url path value";

struct ImageSource {
  enum class Kind : std::uint8_t { kFile, kData, kUrl };
  Kind kind = Kind::kFile;
  std::string value;        // An absolute path, base64 digits, or a URL.
  std::string name;         // For messages: as the row has it, but a URL without its secrets.
  std::uint64_t bytes = 0;  // Unknown for a URL.
};

// Qwen-VL's way to name an image inside a text: <img>NAME</img>.
struct ImageTag {
  std::string_view before;
  std::string reference;  // NAME as a JSON string.
  std::string_view after;
};
// The first tag in canonical text that names an image file or a URL.
std::optional<ImageTag> find_image_tag(std::string_view text);

// Whether a field such as `images` or `video` holds anything.
bool has_media(JsonValue value);
// Whether a value, or the first of a list, is the name of an image file.
bool names_image(JsonValue value);
// The member of an object that holds its image; missing if there is none.
JsonValue image_member(JsonValue object);
// The folder that a file's rows name images in. Empty for a download, which has none.
std::filesystem::path folder_of(const Source& source, std::uint32_t file);

// Fails with kData for an image that is missing, too large or not allowed. The error's text
// continues a sentence that begins with "the image".
Result<ImageSource> locate_image(JsonValue reference, const std::filesystem::path& folder,
                                 const RowsRecipe& recipe);
// Of a file's bytes, and otherwise of the value. Fails as locate_image.
Result<Sha256> image_digest(const ImageSource& image);

struct PromptImages {
  // Empty if the row has no images. Otherwise a chat as in row.h, with the "columns" that held
  // them and whether the prompt "is_chat"; or {"error": TEXT}.
  std::string json;
  Sha256 digest{};  // Of the prompt and its images.
};
// For an RL row of this source and file.
PromptImages find_prompt_images(JsonValue row, const Field& prompt, const RowsRecipe& recipe,
                                const Source& source, std::uint32_t file);

struct ImageFiles {
  bool mentioned = false;  // By any row.
  std::set<std::filesystem::path> files;
  // With RowsRecipe::digests: changes if an image changes, appears, disappears or becomes allowed.
  Sha256 digest{};
};
// Reads all rows. Fails as visit_raw_rows, and with kClosed if it is cancelled.
Result<ImageFiles> find_image_files(const RowsRecipe& recipe, const std::vector<Source>& sources);

}  // namespace yeto::data
