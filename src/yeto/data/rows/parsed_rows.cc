// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/parsed_rows.h"

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::string_view kFromColumns =
    "python3 -c \"import json; t = json.load(open('OLD.json')); "
    "c = [list(v.values()) if isinstance(v, dict) else v for v in t.values()]; "
    "print(*(json.dumps(dict(zip(t, r))) for r in zip(*c)), sep='\\n')\" > NEW.jsonl";

// {"text": ["…", "…"]} or {"text": {"0": "…", "1": "…"}}: what table libraries write by default.
bool is_columns(JsonValue object) {
  for (JsonValue name = object.first(); name; name = name.next().next()) {
    const JsonValue column = name.next();
    const JsonKind first = column.first().kind();
    const bool list =
        column.is(JsonKind::kArray) && (first == JsonKind::kString || first == JsonKind::kArray);
    if (!list && !column.find("0")) {
      return false;
    }
  }
  return object.size() > 0;
}

}  // namespace

Status ParsedRows::open_file() {
  const SourceFile& file = source_.files[file_];
  if (file.kind != FileKind::kColumns) {
    YETO_ASSIGN(records_, open_records(file, recipe_.row_bytes_max));
    return Unit{};
  }
  if (columns_ == nullptr) {
    YETO_ASSIGN(columns_, ColumnReader::start(source_.files, recipe_.row_bytes_max));
  }
  records_ = columns_->next_file();
  return Unit{};
}

Result<bool> ParsedRows::next_record(Record& record) {
  while (file_ < source_.files.size()) {
    if (records_ == nullptr) {
      YETO_TRY(open_file());
    }
    YETO_ASSIGN(const bool more, records_->next(record));
    if (more) {
      return true;
    }
    records_.reset();
    done_ += source_.files[file_].bytes;
    ++file_;
  }
  return false;
}

void ParsedRows::set_place(const Record& record) {
  const SourceFile& file = source_.files[file_];
  place_ = {index_, static_cast<std::uint32_t>(file_), record.number,
            strf("{}:{}", file.name, record.number)};
  if (file.packing != Packing::kPlain) {
    place_.text += strf(" (uncompressed byte {})", record.offset);
  }
}

Result<bool> ParsedRows::next(RuleReport& report) {
  for (;;) {
    Record record;
    YETO_ASSIGN(const bool more, next_record(record));
    if (!more) {
      return false;
    }
    report.count_read();
    set_place(record);
    if (record.too_big) {
      report.add(Rule::kTooBig, Verdict::kDrop, place_,
                 strf("the row is larger than {} (--max-row-bytes)",
                      human_bytes(static_cast<double>(recipe_.row_bytes_max))));
      continue;
    }
    YETO_TRY(parse(record, report));
    YETO_TRY(check_object(record));
    return true;
  }
}

Status ParsedRows::parse(const Record& record, RuleReport& report) {
  std::optional<JsonFault> fault = tree_.parse(record.text);
  if (fault && fault->encoding && recipe_.lossy) {
    report.add(Rule::kEncoding, Verdict::kNote, place_,
               strf("{} at byte {}; replaced", fault->what, record.offset + fault->at));
    repaired_ = repaired(record.text);
    fault = tree_.parse(repaired_);
  }
  return fault ? Status(damaged(record, *fault)) : Unit{};
}

tl::unexpected<Error> ParsedRows::damaged(const Record& record, const JsonFault& fault) const {
  if (fault.encoding) {
    return fail(
        ErrorCode::kData,
        strf("{}: {}, at byte {} of the {}file", place_.text, fault.what, record.offset + fault.at,
             source_.files[file_].packing == Packing::kPlain ? "" : "uncompressed "),
        "", "fix that row, or pass --lossy to replace invalid characters");
  }
  const bool spread = source_.files[file_].kind == FileKind::kJson && record.number == 1;
  return fail(
      ErrorCode::kData,
      strf("{}: not one complete JSON object: {}, at column {}", place_.text, fault.what,
           fault.at + 1),
      "",
      spread ? "write one object per line, or one list of objects: jq -c . OLD.json > NEW.jsonl"
             : "each line must be one complete JSON object");
}

Status ParsedRows::check_object(const Record& record) const {
  const JsonValue row = tree_.root();
  if (!row.is(JsonKind::kObject)) {
    return fail(ErrorCode::kData,
                strf("{}: not a JSON object but {}", place_.text, json_kind_name(row.kind())), "",
                source_.files[file_].kind == FileKind::kLines && row.is(JsonKind::kArray)
                    ? "a JSON list of rows must be in a .json file"
                    : "each row must be one JSON object");
  }
  if (source_.files[file_].kind == FileKind::kJson && record.number == 1 && is_columns(row)) {
    return fail(ErrorCode::kData,
                strf("{}: the file holds columns, not rows", source_.files[file_].name), "",
                std::string(kFromColumns));
  }
  return Unit{};
}

}  // namespace yeto::data
