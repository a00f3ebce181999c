// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/image_files.h"

#include <unistd.h>

#include <algorithm>
#include <functional>

#include "yeto/base/format.h"
#include "yeto/base/utf8.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/normaliser.h"
#include "yeto/data/rows/raw_rows.h"
#include "yeto/data/rows/unused_fields.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;
using ImageVisitor = std::function<void(JsonValue reference)>;

constexpr std::size_t kImageNameBytesMax = 200;

tl::unexpected<Error> bad_image(std::string_view name, std::string_view what) {
  return fail(ErrorCode::kData, strf("{} {}", name, what));
}

bool is_below(const fs::path& file, const fs::path& folder) {
  return !folder.empty() && file.native().starts_with((folder / "").native());
}

// A node has its inputs under their whole paths in a folder of its own. An absolute name is
// therefore also tried below each parent of the root.
std::vector<fs::path> image_candidates(const fs::path& name, const std::vector<fs::path>& roots) {
  std::vector<fs::path> out;
  for (const fs::path& root : roots) {
    out.push_back((root / name).lexically_normal());
    for (fs::path above = root.parent_path(); name.is_absolute() && above.has_relative_path();
         above = above.parent_path()) {
      if (fs::path moved = (above / name.relative_path()).lexically_normal();
          is_below(moved, root)) {
        out.push_back(std::move(moved));
      }
    }
  }
  std::erase_if(out, [&](const fs::path& file) {
    return std::ranges::none_of(roots, [&](const fs::path& root) { return is_below(file, root); });
  });
  return out;
}

Result<ImageSource> image_file(const fs::path& path, const std::string& name,
                               const std::vector<fs::path>& roots) {
  const std::vector<fs::path> candidates = image_candidates(path, roots);
  if (candidates.empty()) {
    return bad_image(name, roots.empty() ? "is not downloaded with remote rows; download the "
                                           "images, and name their folder with --image-folder"
                                         : "is outside the data's folder; allow its folder with "
                                           "--image-folder");
  }
  // This keeps a row from sending other files of the folder to the nodes.
  if (!is_image_name(path) || path.native().find('\n') != std::string::npos) {
    return bad_image(name, "is not named like an image file, such as a.jpg or a.png");
  }
  std::error_code problem;
  const auto file = std::ranges::find_if(
      candidates, [&](const fs::path& one) { return fs::is_regular_file(one, problem); });
  if (file == candidates.end()) {
    return bad_image(name, "does not exist beside the data file or in an --image-folder");
  }
  const fs::path real = fs::canonical(*file, problem);
  if (std::ranges::none_of(roots, [&](const fs::path& root) {
        return is_below(real, fs::canonical(root, problem));
      })) {
    return bad_image(name,
                     "links to a file outside the data's folder; allow it with --image-folder " +
                         utf8_fit(real.parent_path().native(), kImageNameBytesMax));
  }
  if (::access(file->c_str(), R_OK) != 0) {
    return bad_image(name, "cannot be read; change its permissions");
  }
  return ImageSource{ImageSource::Kind::kFile, *file, name, fs::file_size(*file, problem)};
}

Result<ImageSource> image_url(const std::string& url, bool allowed) {
  std::string name = url.substr(0, url.find('?'));
  const std::size_t host = name.find("://") + 3;
  if (const std::size_t at = name.rfind('@', name.find('/', host));
      at != std::string::npos && at >= host) {
    name.erase(host, at + 1 - host);
  }
  name = utf8_fit(name, kImageNameBytesMax);
  if (!url.starts_with("http://") && !url.starts_with("https://")) {
    return bad_image(name, "is not an http or https URL; download it, and name the file");
  }
  if (!allowed) {
    return bad_image(name, "is a URL; pass --allow-image-urls to download it");
  }
  return ImageSource{ImageSource::Kind::kUrl, url, name, 0};
}

// A cell of a table holds a list as JSON text.
JsonValue list_in_cell(JsonValue value, std::string& text, JsonTree& tree) {
  if (!value.is(JsonKind::kString)) {
    return value;
  }
  const std::size_t first = value.text().find_first_not_of(" \\nrt");
  if (first == std::string_view::npos ||
      (value.text()[first] != '[' && value.text()[first] != '{')) {
    return value;
  }
  text = plain_text(value.text());
  return tree.parse(text) ? value : tree.root();
}

bool has_image_suffix(std::string_view text) {
  const std::size_t dot = text.rfind('.');
  return dot != std::string_view::npos && is_image_name("a" + std::string(text.substr(dot, 8)));
}

void visit_image_tags(std::string_view text, const ImageVisitor& visit) {
  while (const std::optional<ImageTag> tag = find_image_tag(text)) {
    if (JsonTree tree; !tree.parse(tag->reference)) {
      visit(tree.root());
    }
    text = tag->after;
  }
}

// `is_image` says that the value is that of a field for images.
void visit_images(JsonValue given, bool is_image, const ImageVisitor& visit) {
  std::string text;
  JsonTree tree;
  const JsonValue value = list_in_cell(given, text, tree);
  if (value.is(JsonKind::kArray)) {
    for (JsonValue item = value.first(); item; item = item.next()) {
      visit_images(item, is_image, visit);
    }
  } else if (is_image ? has_media(value) : has_name(kImagePartTypes, value.find("type").text())) {
    visit(value);
  } else if (value.is(JsonKind::kObject)) {
    for (JsonValue key = value.first(); key; key = key.next().next()) {
      visit_images(key.next(), has_name(kImageFields, folded_name(key.text())), visit);
    }
  } else {
    visit_image_tags(value.text(), visit);
  }
}

void visit_row_images(JsonValue row, const RowsRecipe& recipe, const ImageVisitor& visit) {
  const Fields fields(row, Level::kRow, recipe);
  for (const Fields::Member& member : fields.members()) {
    if (!member.ignored) {
      visit_images(member.value, has_name(kImageFields, member.folded), visit);
    }
  }
}

}  // namespace

bool has_media(JsonValue value) { return !is_empty_value(value) && !value.is(JsonKind::kFalse); }

bool names_image(JsonValue value) {
  return has_image_suffix((value.is(JsonKind::kArray) ? value.first() : value).text());
}

std::optional<ImageTag> find_image_tag(std::string_view text) {
  constexpr std::string_view kOpen = "<img>";
  constexpr std::string_view kClose = "</img>";
  for (std::size_t at = text.find(kOpen); at != text.npos; at = text.find(kOpen, at + 1)) {
    const std::string_view rest = text.substr(at + kOpen.size());
    const std::string_view name = rest.substr(0, rest.find_first_of("<\""));
    const bool is_url = has_name("http: https: data:", name.substr(0, name.find(':') + 1));
    if (rest.substr(name.size()).starts_with(kClose) && (is_url || has_image_suffix(name))) {
      return ImageTag{text.substr(0, at), strf("\"{}\"", name),
                      rest.substr(name.size() + kClose.size())};
    }
  }
  return std::nullopt;
}

JsonValue image_member(JsonValue object) {
  for (Names names = kImageMembers; !names.empty();) {
    if (const JsonValue member = object.find(next_name(names)); has_media(member)) {
      return member;
    }
  }
  return {};
}

fs::path folder_of(const Source& source, std::uint32_t file) {
  const bool remote = source.kind == SourceKind::kHub || source.kind == SourceKind::kObject;
  return remote ? fs::path()
                : fs::absolute(source.files[file].path).lexically_normal().parent_path();
}

Result<ImageSource> locate_image(JsonValue reference, const fs::path& folder,
                                 const RowsRecipe& recipe) {
  while (reference.is(JsonKind::kObject)) {
    reference = image_member(reference);
  }
  if (!reference.is(JsonKind::kString)) {
    return bad_image("in the row", "is not a path, a URL, or an object with `bytes` or `path`");
  }
  std::string text = plain_text(reference.text());
  if (text.starts_with('<') && text.ends_with(" bytes>")) {  // From python/yeto/text/columns.py.
    return bad_image("in the row", "is broken: its bytes are in no known image format");
  }
  // Some tools write bare base64. These are the beginnings of JPEG, PNG, WebP and GIF.
  if (text.starts_with("data:") ||
      (has_name("/9j/ iVBO UklG R0lG", text.substr(0, 4)) && !is_image_name(text))) {
    text.erase(0, text.find(',') + 1);
    return ImageSource{ImageSource::Kind::kData, std::move(text), "in the row", 0};
  }
  constexpr std::string_view kFileScheme = "file://";
  text.erase(0, text.starts_with(kFileScheme) ? kFileScheme.size() : 0);
  if (text.find("://") < text.find('?')) {
    return image_url(text, recipe.images.allow_urls);
  }
  std::vector<fs::path> roots(folder.empty() ? 0 : 1, folder);
  for (const std::string& more : recipe.images.folders) {
    roots.push_back((fs::absolute(more) / "").lexically_normal().parent_path());
  }
  YETO_ASSIGN(ImageSource image, image_file(text, utf8_fit(text, kImageNameBytesMax), roots));
  if (image.bytes > recipe.row_bytes_max) {
    return bad_image(image.name, strf("is oversized: it has more than {} (--max-row-bytes)",
                                      human_bytes(static_cast<double>(recipe.row_bytes_max))));
  }
  return image;
}

Result<Sha256> image_digest(const ImageSource& image) {
  if (image.kind != ImageSource::Kind::kFile) {
    return sha256(as_bytes_view(image.value));
  }
  const Result<Sha256> digest = sha256_file(image.value);
  return digest ? digest : bad_image(image.name, "cannot be read");
}

PromptImages find_prompt_images(JsonValue row, const Field& prompt, const RowsRecipe& recipe,
                                const Source& source, std::uint32_t file) {
  bool mentioned = false;
  visit_row_images(row, recipe, [&](JsonValue) { mentioned = true; });
  if (!mentioned || prompt.value.absent() || !recipe.images.wanted()) {
    return {};
  }
  Normaliser normaliser(recipe);
  normaliser.read_from(source, file);
  Normalised made = normaliser.prompt_images(row, prompt);
  if (made.refusal) {
    const std::string json = strf(R"({{"error":"{}"}})", canonical_text(made.refusal->text));
    return {json, sha256(as_bytes_view(json))};
  }
  return {std::move(made.row.json), made.row.digest};
}

Result<ImageFiles> find_image_files(const RowsRecipe& recipe, const std::vector<Source>& sources) {
  ImageFiles out;
  Sha256Stream all;
  const auto add = [&](const Result<ImageSource>& image) {
    out.mentioned = true;
    all.update(as_bytes_view(image ? image->name : image.error().what));
    if (image && image->kind == ImageSource::Kind::kFile && out.files.insert(image->value).second &&
        recipe.digests) {
      all.update(image_digest(*image).value_or(Sha256{}));
    }
  };
  RowsRecipe without_bytes = recipe;  // The digest of a Parquet file covers the images in it.
  without_bytes.images.refusal = ImageOptions().refusal;
  std::uint64_t rows = 0;
  const auto visit = [&](JsonValue row, const RowPlace& place) -> Status {
    visit_row_images(row, recipe, [&](JsonValue reference) {
      add(locate_image(reference, folder_of(sources[place.source], place.file), recipe));
    });
    if (++rows % 256 == 0 && bridge::CancelScope::is_cancelled()) {
      return fail(ErrorCode::kClosed, "looking for images was interrupted");
    }
    return Unit{};
  };
  YETO_TRY(visit_raw_rows(without_bytes, sources, visit, false));
  out.digest = all.finish();
  return out;
}

}  // namespace yeto::data
