// SPDX-License-Identifier: Apache-2.0
// What all row formats share: reading values, and accounting for every field of a row.
#include "yeto/data/rows/normaliser.h"

#include <algorithm>
#include <map>

#include "yeto/base/format.h"
#include "yeto/data/rows/detect.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/data/rows/unused_fields.h"

namespace yeto::data {
namespace {

constexpr std::size_t kFieldNameBytesMax = 100;

std::string shortened_name(std::string name) {
  if (name.size() <= kFieldNameBytesMax) {
    return name;
  }
  std::size_t size = kFieldNameBytesMax;
  while (size > 0 && (static_cast<unsigned char>(name[size]) & 0xC0U) == 0x80U) {
    --size;
  }
  return name.substr(0, size) + "…";
}

}  // namespace

void Normaliser::reset() {
  chat_ = {};
  completion_ = {};
  made_.clear();
  trees_.clear();
  leftovers_.clear();
  listed_images_.clear();
  images_.clear();
  image_bytes_ = 0;
  out_ = {};
}

Normalised Normaliser::run(JsonValue row, RowFormat format) {
  reset();
  Fields fields = open(row, Level::kRow);
  for (std::size_t i = 0; source_ != nullptr && i < source_->classes.size(); ++i) {
    fields.map_column(source_->classes[i], row);
  }
  const bool supervised = recipe_.preference == Preference::kNone;
  if (std::string reason = supervised ? preference_reason(fields) : ""; !reason.empty()) {
    refuse(Rule::kPreference, std::move(reason));
  } else if (supervised ? this->format(fields, format) : preference(fields, format)) {
    if (!check_row_placeholders(row, out_.row)) {
      return std::move(out_);
    }
    if (out_.row.digest == Sha256{}) {
      out_.row.digest = sha256(as_bytes_view(out_.row.json));
    }
    add_system_prompt(out_.row);
    attach_images(out_.row);
    read_session(fields);
    close(fields, "");
    report_unused(fields, shape_of(fields, format));
  }
  return std::move(out_);
}

// The digest stays that of the row, so that the same rows are held out under any instruction.
void Normaliser::add_system_prompt(NormalRow& row) const {
  if (recipe_.system_prompt.empty() || row.kind != RowKind::kChat ||
      chat_.messages.front().role == Role::kSystem ||
      chat_.messages.front().role == Role::kDeveloper) {
    return;
  }
  row.json.insert(row.json.find('[') + 1,
                  strf(R"({{"content":"{}","role":"system"}},)", recipe_.system_prompt));
  for (NormalRow& rejected : row.partner) {
    add_system_prompt(rejected);
  }
}

Status Normaliser::check_columns() const {
  for (const ColumnMapping& mapping : recipe_.columns) {
    if (mapping.field != kIgnoreColumn && !mapped_.contains(folded_name(mapping.field))) {
      return fail(ErrorCode::kData, strf("no row has the column `{}`", mapping.column),
                  strf("--data-columns {}={}", mapping.field, mapping.column),
                  "check its spelling; the field comes first, then the name in your data");
    }
  }
  return Unit{};
}

// Reads the `metadata` that `yeto codex-traces` writes.
void Normaliser::read_session(Fields& fields) {
  const JsonValue metadata = fields.find("metadata").value;
  const JsonValue parts = metadata.find("parts");
  if (!parts.is(JsonKind::kNumber) || metadata.find("format").absent()) {
    return;
  }
  fields.take("metadata");
  if (const std::string_view id = metadata.find("id").text(); !id.empty()) {
    out_.row.session_digest = sha256(as_bytes_view(id));
  }
  if (const std::string model = plain_text(metadata.find("model").text()); !model.empty()) {
    out_.row.teacher = plain_text(metadata.find("format").text()) + "/" + model;
  }
}

bool Normaliser::refuse(Rule rule, std::string text) {
  out_.refusal = Refusal{rule, std::move(text)};
  return false;
}

bool Normaliser::refuse_type(const Field& found, std::string_view wanted) {
  // pandas writes the lists in a CSV file as Python prints them.
  const std::string_view text = found.value.text();
  const bool python = text.starts_with("[{'") || text.starts_with("[['") || text.starts_with("{'");
  return refuse(Rule::kSchema,
                strf("{}`{}` must be {}, it is {}", found.level == Level::kRow ? "" : here() + ": ",
                     found.name, wanted,
                     python ? "a Python literal; write it as JSON, with json.dumps"
                            : json_kind_name(found.value.kind())));
}

bool Normaliser::optional_text(const Field& found, std::string_view& out) {
  if (!found.value.absent() && !found.value.is(JsonKind::kString)) {
    return refuse_type(found, "a string");
  }
  out = found.value.text();
  return true;
}

std::optional<std::string_view> Normaliser::scalar_text(JsonValue value) {
  if (value.is(JsonKind::kString) || value.is(JsonKind::kNumber)) {
    return value.text();
  }
  if (value.is(JsonKind::kTrue) || value.is(JsonKind::kFalse)) {
    return value.is(JsonKind::kTrue) ? "true" : "false";
  }
  return std::nullopt;
}

JsonValue Normaliser::parsed(JsonValue value) {
  if (!value.is(JsonKind::kString)) {
    return value;
  }
  JsonTree& tree = trees_.emplace_back();
  return tree.parse(keep(plain_text(value.text()))) ? JsonValue() : tree.root();
}

JsonValue Normaliser::cell(JsonValue value) {
  if (!value.is(JsonKind::kString)) {
    return value;
  }
  const JsonValue inner = parsed(value);
  return inner || is_blank(value.text()) ? inner : value;
}

Fields Normaliser::open(JsonValue object, Level level) {
  Fields fields(object, level, recipe_);
  for (const Fields::Member& member : fields.members()) {
    if (member.mapped) {
      mapped_.insert(member.folded);
    }
  }
  return fields;
}

void Normaliser::close(const Fields& fields, std::string_view path) {
  const Level level = path.empty() ? Level::kRow : Level::kNested;
  for (const Fields::Member& member : fields.members()) {
    if (!member.used && !member.value.absent()) {
      leftovers_.push_back({std::string(path), member.name, member.value, level});
    }
  }
}

// A column that repeats a message, as `prompt` does beside `messages` in many datasets, or that
// holds the same example in a prompt template, adds nothing.
bool Normaliser::repeats_content(const Leftover& leftover) const {
  if (leftover.level != Level::kRow || is_loss_switch(leftover.name)) {
    return false;
  }
  const std::string_view answer =
      chat_.messages.empty() ? completion_ : chat_.messages.back().content;
  return is_repeated_in(leftover.value, out_.row.json) ||
         (leftover.name == "text" && ends_with_answer(leftover.value.text(), answer));
}

RowShape Normaliser::shape_of(const Fields& row, RowFormat format) {
  if (format == RowFormat::kText) {
    const bool is_named = recipe_.format == format || (source_ && source_->word.format == format);
    return is_named ? RowShape::kConversation : RowShape::kText;
  }
  const bool is_whole = std::ranges::any_of(row.members(), [&](const Fields::Member& one) {
    return one.used && !has_name("history tools functions", one.folded) &&
           (one.value.first() || has_messages(one.value));
  });
  return is_whole || format == RowFormat::kOpenai || format == RowFormat::kSharegpt
             ? RowShape::kConversation
             : RowShape::kColumns;
}

void Normaliser::report_unused(const Fields& row, RowShape shape) {
  const auto is_ignored = [&](std::string_view name) {
    const auto ignores = [&](const ColumnMapping& one) {
      return one.field == kIgnoreColumn && folded_name(one.column) == folded_name(name);
    };
    return std::ranges::any_of(recipe_.columns, ignores) ||
           (source_ != nullptr && std::ranges::any_of(source_->classes, ignores));
  };
  const auto is_content = [&](const Leftover& one) {
    return source_ != nullptr && one.level == Level::kRow && shape != RowShape::kConversation &&
           std::ranges::count(source_->content, one.name) > 0 && !is_empty_value(one.value);
  };
  // The row's own columns come last in `leftovers_`, and first in the report.
  std::ranges::stable_sort(leftovers_, {}, &Leftover::level);
  std::map<std::string, std::size_t> indexes;
  std::vector<std::string> affecting;
  for (const Leftover& leftover : leftovers_) {
    std::string name = shortened_name(leftover.path + std::string(leftover.name));
    const auto [at, added] = indexes.emplace(name, out_.unused.size());
    if (added) {
      out_.unused.push_back({std::move(name)});
    }
    UnusedField& field = out_.unused[at->second];
    // The bound keeps the time linear for a row with very many fields and messages.
    const bool compare = at->second < kUnusedFieldsMax && added;
    const bool is_lost_image =
        recipe_.images.wanted() && images_.empty() && names_image(leftover.value);
    if (!field.affects_training &&
        (is_lost_image || is_content(leftover) ||
         could_affect_training(leftover.name, leftover.value, leftover.level, shape)) &&
        !is_ignored(leftover.name) && !(compare && repeats_content(leftover))) {
      field.affects_training = true;
      field.similar = similar_field(leftover.name);
      affecting.push_back(shortened_name(std::string(leftover.name)));
    }
  }
  out_.unclear = unclear_row(std::move(affecting), row, shape);
}

}  // namespace yeto::data
