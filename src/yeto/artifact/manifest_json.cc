// SPDX-License-Identifier: Apache-2.0
// Each part of the manifest is declared here once, as the list of its keys; reading and writing
// both follow that list.
#include <concepts>
#include <set>
#include <type_traits>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/paths.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::artifact {
namespace {

// A manifest that is read is sorted by key; one that is written keeps the order of the lists below.
using In = nlohmann::json;
using Out = nlohmann::ordered_json;

constexpr int kMaxDepth = 64;  // deeper nesting is refused, for what walks a tree calls itself

// Thrown and caught in this file only.
struct Bad {
  std::string what;
};

template <class T, class Part>
concept Of = std::same_as<std::remove_const_t<T>, Part>;

// `always` keys are null where they are unknown; `known` ones are left out then.
template <class F, Of<RunPart> P>
void keys(F& f, P& part) {
  f.always("id", part.id);
  f.always("name", part.name);
  f.always("global_step", part.global_step);
  f.always("tokens", part.tokens);
  f.always("targets", part.targets);
  f.always("islands", part.islands);
}
template <class F, Of<BasePart> P>
void keys(F& f, P& part) {
  f.always("source", part.source);
  f.always("id", part.id);
  f.always("revision", part.revision);
  f.always("tree_sha256", part.tree_sha256);
  f.always("tokenizer_sha256", part.tokenizer_sha256);
  f.always("template_sha256", part.template_sha256);
  f.always("tied_head", part.tied_head);
}
template <class F, Of<QuantPart> P>
void keys(F& f, P& part) {
  f.always("kind", part.kind);
  f.known("double", part.doubled);
}
template <class F, Of<AdapterPart> P>
void keys(F& f, P& part) {
  f.always("type", part.type);
  f.always("r", part.r);
  f.always("alpha", part.alpha);
  f.always("dropout", part.dropout);
  f.always("rslora", part.rslora);
  f.always("dora", part.dora);
  f.always("targets", part.targets);
  f.always("full_copies", part.full_copies);
  f.always("base_quant", part.base_quant);
  f.always("tensors", part.tensors);
  f.always("values", part.values);
}
template <class F, Of<SourcePart> P>
void keys(F& f, P& part) {
  f.always("source", part.source);
  f.always("id", part.id);
  f.always("revision", part.revision);
  f.always("content_sha256", part.content_sha256);
  f.always("format", part.format);
  f.always("rows", part.rows);
  f.always("weight", part.weight);
}
template <class F, Of<ScorePart> P>
void keys(F& f, P& part) {
  f.always("eval_loss", part.eval_loss);
  f.always("eval_targets", part.eval_targets);
}
template <class F, Of<CodePart> P>
void keys(F& f, P& part) {
  f.always("yeto", part.yeto);
  f.always("source_sha256", part.source_sha256);
  f.always("torch", part.torch);
  f.always("transformers", part.transformers);
  f.always("tokenizers", part.tokenizers);
}
template <class F, Of<ParentPart> P>
void keys(F& f, P& part) {
  f.always("mode", part.mode);
  f.always("tree_sha256", part.tree_sha256);
  f.always("kind", part.kind);
  f.always("base", part.base);
  f.always("run_id", part.run_id);
  f.always("differences", part.differences);
}
template <class F, Of<CheckpointPart> P>
void keys(F& f, P& part) {
  f.always("sha256", part.sha256);
  f.always("term", part.term);
  f.always("global_step", part.global_step);
  f.always("versions", part.versions);
  f.always("seats", part.seats);
  f.always("ledger", part.ledger);
}
template <class F, Of<MergePart> P>
void keys(F& f, P& part) {
  f.always("trained_on", part.trained_on);
  f.always("merged_into", part.merged_into);
  f.always("tied", part.tied);
}
template <class F, Of<Manifest> P>
void keys(F& f, P& part) {
  f.always("kind", part.kind);
  f.always("created_utc", part.created_utc);
  f.always("run", part.run);
  f.always("base", part.base);
  f.always("adapter", part.adapter);
  f.always("data", part.data);
  f.always("cache_sha256", part.cache_sha256);
  f.always("recipe", part.recipe);
  f.always("parent", part.parent);
  f.known("ancestors", part.ancestors);
  f.always("score", part.score);
  f.always("code", part.code);
  f.known("checkpoint", part.checkpoint);
  f.known("merge", part.merge);
  f.always("files", part.files);
  f.always("tree_sha256", part.tree_sha256);
}

// --- reading

struct Where {
  std::string key;  // "base.tree_sha256"
};
[[noreturn]] void refuse(const Where& where, std::string_view wanted) {
  throw Bad{strf("the key {} is not {}", where.key, wanted)};
}

template <class Part>
void read(const In& in, const Where& where, Part& out);

void read(const In& in, const Where& where, std::string& out) {
  if (!in.is_string()) {
    refuse(where, "a string");
  }
  out = in.get<std::string>();
}
void read(const In& in, const Where& where, std::uint64_t& out) {
  if (!in.is_number_unsigned()) {
    refuse(where, "a non-negative integer");
  }
  out = in.get<std::uint64_t>();
}
void read(const In& in, const Where& where, double& out) {
  if (!in.is_number()) {
    refuse(where, "a number");
  }
  out = in.get<double>();
}
void read(const In& in, const Where& where, bool& out) {
  if (!in.is_boolean()) {
    refuse(where, "true or false");
  }
  out = in.get<bool>();
}
void read(const In& in, const Where& where, Sha256& out) {
  const auto bytes = in.is_string() ? from_hex(in.get_ref<const std::string&>()) : std::nullopt;
  if (!bytes || bytes->size() != out.size()) {
    refuse(where, "a SHA-256 in 64 hex digits");
  }
  std::copy(bytes->begin(), bytes->end(), out.begin());
}
void read(const In& in, const Where&, Json& out) { out.text = in.dump(); }
void read(const In& in, const Where& where, Difference& out) {
  if (!in.is_array() || in.size() != 3) {
    refuse(where, "[field, old, new]");
  }
  read(in[0], where, out.field);
  read(in[1], where, out.before);
  read(in[2], where, out.after);
}
template <class T>
void read(const In& in, const Where& where, std::optional<T>& out) {
  read(in, where, out.emplace());
}
template <class T>
void read(const In& in, const Where& where, std::vector<T>& out) {
  if (!in.is_array()) {
    refuse(where, "a list");
  }
  for (const In& one : in) {
    read(one, where, out.emplace_back());
  }
}
void read(const In& in, const Where& where, std::map<std::string, Json>& out) {
  if (!in.is_object()) {
    refuse(where, "an object");
  }
  for (const auto& [key, value] : in.items()) {
    out[key].text = value.dump();
  }
}
void read(const In& in, const Where& where, Files& out) {
  if (!in.is_object()) {
    refuse(where, "an object");
  }
  for (const auto& [name, entry] : in.items()) {
    // A manifest comes from elsewhere; a name in it must not lead out of the folder.
    if (!is_inside(name)) {
      throw Bad{strf("{} is not a valid path inside an artifact", name)};
    }
    const Where file{strf("{}.{}", where.key, name)};
    if (!entry.is_object() || !entry.contains("bytes") || !entry.contains("sha256")) {
      refuse(file, "an object with bytes and sha256");
    }
    read(entry["bytes"], file, out[name].bytes);
    read(entry["sha256"], file, out[name].sha256);
  }
}

class Reader {
 public:
  Reader(const In& object, const Where& where, Others& others)
      : object_(object), where_(where), others_(others) {
    if (!object.is_object()) {
      refuse(where, "an object");
    }
  }
  template <class T>
  void always(const char* key, T& out) {
    seen_.insert(key);
    const auto found = object_.find(key);
    if (found != object_.end() && !found->is_null()) {
      read(*found, Where{where_.key.empty() ? key : strf("{}.{}", where_.key, key)}, out);
    }
  }
  template <class T>
  void known(const char* key, T& out) {
    always(key, out);
  }
  void keep_others() {
    for (const auto& [key, value] : object_.items()) {
      if (!seen_.contains(key)) {
        others_[key].text = value.dump();
      }
    }
  }

 private:
  const In& object_;
  const Where& where_;
  Others& others_;
  std::set<std::string, std::less<>> seen_;
};

template <class Part>
void read(const In& in, const Where& where, Part& out) {
  Reader reader(in, where, out.others);
  keys(reader, out);
  reader.keep_others();
}

// --- writing

template <class Part>
Out write(const Part& in);

Out write(const std::string& in) { return in; }
Out write(std::uint64_t in) { return in; }
Out write(double in) { return in; }
Out write(bool in) { return in; }
Out write(const Sha256& in) { return hex(in); }
Out write(const Json& in) {
  Out out = Out::parse(in.text, nullptr, false);
  YETO_CHECK(!out.is_discarded(), "a value of a manifest that is not JSON");
  return out;
}
Out write(const Difference& in) {
  return Out::array({write(in.field), write(in.before), write(in.after)});
}
template <class T>
Out write(const std::optional<T>& in) {
  return in ? write(*in) : Out(nullptr);
}
template <class T>
Out write(const std::vector<T>& in) {
  Out out = Out::array();
  for (const T& one : in) {
    out.push_back(write(one));
  }
  return out;
}
// Appended as they are: a lookup for each of many keys would take for ever.
template <class Map, class Value>
Out write_map(const Map& in, Value value) {
  Out out = Out::object();
  auto& object = out.template get_ref<Out::object_t&>();
  for (const auto& [key, one] : in) {
    object.emplace_back(key, value(one));
  }
  return out;
}
Out write(const std::map<std::string, Json>& in) {
  return write_map(in, [](const Json& one) { return write(one); });
}
Out write(const Files& in) {
  return write_map(in, [](const FileEntry& file) {
    return Out{{"bytes", file.bytes}, {"sha256", hex(file.sha256)}};
  });
}

class Writer {
 public:
  template <class T>
  void always(const char* key, const T& in) {
    out[key] = write(in);
  }
  template <class T>
  void known(const char* key, const std::optional<T>& in) {
    if (in) {
      out[key] = write(*in);
    }
  }
  template <class T>
  void known(const char* key, const std::vector<T>& in) {
    if (!in.empty()) {
      out[key] = write(in);
    }
  }
  Out out = Out::object();
};

template <class Part>
Out write(const Part& in) {
  Writer writer;
  keys(writer, in);
  writer.out.update(write(in.others));
  return std::move(writer.out);
}

// --- the whole

In parse(std::string_view text) {
  const auto shallow = [](int depth, In::parse_event_t, In&) {
    if (depth > kMaxDepth) {
      throw Bad{strf("it is nested more than {} levels deep", kMaxDepth)};
    }
    return true;
  };
  return In::parse(text, shallow);
}

// "yeto.manifest/1", or with a minor that adds keys, as "yeto.manifest/1.2".
Status check_schema(const In& json, std::string_view where) {
  const auto found = json.is_object() ? json.find("schema") : json.end();
  if (found == json.end() || !found->is_string()) {
    throw Bad{"it has no schema field"};
  }
  const auto& schema = found->get_ref<const std::string&>();
  if (schema == kSchema || schema.starts_with(strf("{}.", kSchema))) {
    return Unit{};
  }
  if (!schema.starts_with(kSchema.substr(0, kSchema.find('/') + 1))) {
    throw Bad{strf("its schema is {}, expected {}", schema, kSchema)};
  }
  return fail(ErrorCode::kNotInBuild, strf("the manifest has the schema {}", schema),
              std::string(where), strf("this build reads {}; upgrade yeto", kSchema));
}

}  // namespace

std::string manifest_to_json(const Manifest& manifest) {
  Out out;
  out["schema"] = kSchema;
  out.update(write(manifest));
  // Texts from elsewhere that are no UTF-8 are replaced rather than thrown upon.
  return out.dump(2, ' ', false, Out::error_handler_t::replace) + "\n";
}

Result<Manifest> manifest_from_json(std::string_view text, std::string_view where) {
  std::string what;
  try {
    const In json = parse(text);
    YETO_TRY(check_schema(json, where));
    Manifest manifest;
    read(json, Where{}, manifest);
    manifest.others.erase("schema");
    return manifest;
  } catch (const Bad& bad) {
    what = bad.what;
  } catch (const nlohmann::json::exception&) {
    what = "it is not valid JSON";
  }
  return fail(ErrorCode::kDamaged, "the manifest cannot be read: " + what, std::string(where),
              "download or create the artifact again");
}

}  // namespace yeto::artifact
