// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/media_files.h"

#include <algorithm>

#include "yeto/base/files.h"
#include "yeto/base/place.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/remote.h"

namespace yeto::data {
namespace {

bool has_suffix_of(const std::string& name, std::string_view suffixes) {
  const std::string suffix = plain_name(std::filesystem::path(name).extension().string());
  return std::ranges::count(split(suffixes, ' '), suffix) > 0;
}

// python/yeto/tasks/diffusion/media.py tells images from clips. Formats that it cannot decode are
// listed too, so that such files are reported and not passed over.
bool is_media_or_caption(const std::string& name) {
  return is_image_name(name) ||
         has_suffix_of(name, ".mp4 .m4v .mov .mkv .webm .avi .mpg .mpeg .txt .caption");
}

bool is_row_table(const std::string& name) {
  return has_suffix_of(name, ".jsonl .csv .parquet .arrow");
}

}  // namespace

bool is_image_name(const std::string& name) {
  return has_suffix_of(name,
                       ".jpg .jpeg .jfif .png .webp .bmp .tif .tiff .gif .avif .heic .heif .jxl");
}

std::vector<std::filesystem::path> dataset_configs_in(const std::filesystem::path& folder) {
  std::vector<std::filesystem::path> out;
  for (const std::string& name : files_below(folder, 0).value_or(std::vector<std::string>())) {
    if (has_suffix_of(name, ".toml") &&
        read_text_file(folder / name).value_or("").find("[[datasets]]") != std::string::npos) {
      out.push_back(folder / name);
    }
  }
  return out;
}

Result<bool> find_media(Source& source) {
  if (source.word.slice || source.word.files || !source.word.fields.empty() ||
      source.word.min_tokens > 0 || source.word.drops_system) {
    return fail(ErrorCode::kConflict, "an option of this source is only for rows of text",
                source.word.text, "use rows=, a pattern or --data-columns");
  }
  namespace fs = std::filesystem;
  const std::string& word = source.word.place;
  const fs::path place = absolute_place(word);
  std::error_code problem;
  if (Place(word).kind() == Place::Kind::kWeb) {
    return fail(ErrorCode::kConfig, "images and clips cannot be read from a web address",
                source.word.text, "use a folder, a bucket, or a Hub dataset as org/name");
  }
  if (is_object_url(word)) {
    return false;
  }
  if (Place(word).is_hub() || !fs::exists(place, problem)) {
    if (is_hub_id(word) && word.find_first_of("./~") != 0) {
      return false;
    }
    return fail(ErrorCode::kNotFound, "there is no such file or folder", source.word.text,
                "pass a folder of images or clips, or a Hub dataset as org/name");
  }
  const bool is_table = !fs::is_directory(place, problem);
  if (is_table && has_suffix_of(place, ".toml .yaml .yml")) {
    YETO_TRY(add_configured_files(place, source));
    return true;
  }
  if (is_table && !is_row_table(place)) {
    return fail(ErrorCode::kConfig, "this is neither a folder nor a table", source.word.text,
                "pass the folder of the images, a dataset.toml, or a .jsonl, .csv or .parquet file "
                "that lists them");
  }
  const fs::path folder = is_table ? place.parent_path() : place;
  YETO_ASSIGN(const std::vector<std::string> names, files_below(folder));
  const bool embeds_media = is_table && has_suffix_of(place, ".parquet .arrow") &&
                            plain_name(place.stem().string()) != "metadata";
  for (const std::string& name : names) {
    const bool is_wanted_table = is_table ? name == place.filename() : is_row_table(name);
    if (is_wanted_table || (is_media_or_caption(name) && !embeds_media)) {
      source.files.emplace_back().name = name;
      source.files.back().path = folder / name;
    }
  }
  if (source.files.empty()) {
    return fail(ErrorCode::kNotFound, "the folder has no images, clips or tables", source.word.text,
                "pass a folder with files such as 001.jpg and 001.txt");
  }
  return true;
}

}  // namespace yeto::data
