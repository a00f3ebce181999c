// SPDX-License-Identifier: Apache-2.0
// data/tokens and data/plan as yeto._core.data.
//
// Bins make their arrays at the first look, without the GIL, so that loader threads can read ahead.
// Planning itself is fast and keeps the GIL.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/unique_ptr.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "arrays.h"
#include "bindings.h"
#include "yeto/base/format.h"
#include "yeto/data/plan/plan.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/records.h"
#include "yeto/data/tokens/cache_writer.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

using namespace data;

// Lives as long as the interpreter; the module owns another reference.
PyObject* data_error_type = nullptr;

template <class T>
T or_data_error(Result<T> result) {
  if (!result) {
    raise_error(data_error_type, result.error());
  }
  return std::move(*result);
}

// ---- the cache

using Cache = std::shared_ptr<const TokenCache>;

struct PyCache {
  Cache cache;

  const RowEntry& row(std::uint64_t index) const {
    if (index >= cache->rows().size()) {
      throw nb::index_error(strf("row {} of {}", index, cache->rows().size()).c_str());
    }
    return cache->rows()[index];
  }
};

nb::tuple cache_row(const PyCache& self, std::uint64_t index) {
  const RowEntry& row = self.row(index);
  std::vector<std::int32_t> ids(row.tokens);
  self.cache->copy_ids(row, 0, ids);
  nb::list spans;
  for (const Span& span : self.cache->spans(row)) {
    spans.append(nb::make_tuple(span.begin, span.end, span.weight));
  }
  return nb::make_tuple(array_of(std::move(ids), {row.tokens}), spans);
}

using SpanTuple = std::tuple<std::uint32_t, std::uint32_t, float>;

void bind_writer(nb::module_& module) {
  nb::class_<TokenCacheWriter>(module, "TokenCacheWriter")
      .def_static(
          "create",
          [](const std::string& path, std::uint32_t vocabulary,
             std::optional<std::uint32_t> begin_id) {
            CacheOptions options;
            options.vocabulary = vocabulary;
            options.begin_id = begin_id;
            return or_data_error(TokenCacheWriter::create(path, std::move(options)));
          },
          nb::arg("path"), nb::arg("vocabulary"), nb::arg("begin_id").none() = nb::none())
      .def(
          "add",
          [](TokenCacheWriter& self, const std::vector<std::uint32_t>& ids,
             const std::vector<SpanTuple>& spans, std::uint32_t source, std::uint64_t row,
             bool validation, bool completion) {
            std::vector<Span> list;
            for (const auto& [begin, end, weight] : spans) {
              list.push_back({begin, end, weight});
            }
            or_data_error(self.add({ids, list, source, {0, row}, validation, completion}));
          },
          nb::arg("ids"), nb::arg("spans"), nb::kw_only(), nb::arg("source") = 0,
          nb::arg("row") = 0, nb::arg("validation") = false, nb::arg("completion") = false)
      .def(
          "publish",
          [](TokenCacheWriter& self, const std::string& meta) {
            return or_data_error(self.publish(meta));
          },
          nb::arg("meta") = "{}");
}

nb::list row_images(const PyCache& self, std::uint64_t row) {
  nb::list out;
  for (const data::ImageEntry& image : self.cache->images(row)) {
    out.append(nb::make_tuple(hex(image.digest), nb::make_tuple(image.width, image.height)));
  }
  return out;
}

nb::bytes image_file(const PyCache& self, std::uint64_t row, std::size_t number) {
  const std::span<const data::ImageEntry> images = self.cache->images(row);
  if (number >= images.size()) {
    throw nb::index_error("the row has no such image");
  }
  const ByteView file = self.cache->file_of(images[number]);
  return nb::bytes(file.data(), file.size());
}

void bind_cache(nb::module_& module) {
  nb::class_<PyCache>(module, "TokenCache")
      .def(
          "__init__",
          [](PyCache* self, const std::string& path) {
            Result<Cache> opened = [&] {
              const nb::gil_scoped_release released;
              return TokenCache::open(path);
            }();
            new (self) PyCache{or_data_error(std::move(opened))};
          },
          nb::arg("path"))
      .def_prop_ro("rows", [](const PyCache& self) { return self.cache->counts().rows; })
      .def_prop_ro("tokens", [](const PyCache& self) { return self.cache->counts().tokens; })
      .def_prop_ro("targets", [](const PyCache& self) { return self.cache->counts().targets; })
      .def_prop_ro("longest", [](const PyCache& self) { return self.cache->counts().longest; })
      .def_prop_ro("vocabulary", [](const PyCache& self) { return self.cache->vocabulary(); })
      .def_prop_ro("key", [](const PyCache& self) { return hex(self.cache->key()); })
      .def_prop_ro("digest", [](const PyCache& self) { return hex(self.cache->digest()); })
      .def_prop_ro("meta", [](const PyCache& self) { return std::string(self.cache->meta()); })
      .def("row_images", &row_images, nb::arg("row"))
      .def("image_file", &image_file, nb::arg("row"), nb::arg("number"))
      .def("row", &cache_row, nb::arg("index"))
      .def(
          "is_rejected",
          [](const PyCache& self, std::uint64_t index) {
            return (self.row(index).flags & data::kRejectedRow) != 0;
          },
          nb::arg("index"))
      .def(
          "place",
          [](const PyCache& self, std::uint64_t index) {
            return self.cache->place(self.row(index));
          },
          nb::arg("index"));
}

// ---- bins

class PyBin {
 public:
  PyBin(std::shared_ptr<const Samples> samples, Bin bin)
      : samples_(std::move(samples)), bin_(std::move(bin)) {}

  const Bin& bin() const { return bin_; }

  void load() {
    const nb::gil_scoped_release released;
    std::call_once(loaded_, [this] {
      ids_.resize(bin_.tokens);
      weights_.resize(bin_.tokens);
      positions_.resize(bin_.tokens);
      ends_.resize(bin_.pieces.size() * samples_->sequences_per_sample() + 1);
      materialise(*samples_, bin_, {ids_, weights_, positions_, ends_});
    });
  }

  std::vector<std::uint32_t> rows() const {
    std::vector<std::uint32_t> out;
    for (const data::Piece& piece : bin_.pieces) {
      for (const data::Sample& sample : samples_->sequences(piece.sample)) {
        out.push_back(sample.row);
      }
    }
    return out;
  }
  const std::shared_ptr<const Samples>& shared_samples() const { return samples_; }

  std::vector<std::int32_t> ids_;
  std::vector<float> weights_;
  std::vector<std::int32_t> positions_;
  std::vector<std::int32_t> ends_;

 private:
  const std::shared_ptr<const Samples> samples_;
  const Bin bin_;
  std::once_flag loaded_;
};

nb::list to_list(const std::shared_ptr<const Samples>& samples, std::vector<Bin> bins) {
  nb::list out;
  for (Bin& bin : bins) {
    out.append(nb::cast(std::make_unique<PyBin>(samples, std::move(bin))));
  }
  return out;
}

nb::list regrouped(const std::vector<PyBin*>& bins, std::uint32_t capacity, bool packing,
                   std::uint32_t multiple) {
  if (bins.empty()) {
    return {};
  }
  const std::shared_ptr<const Samples>& samples = bins.front()->shared_samples();
  std::vector<data::Piece> pieces;
  for (const PyBin* it : bins) {
    if (it->shared_samples() != samples) {
      throw nb::value_error("the sequences belong to different plans");
    }
    pieces.insert(pieces.end(), it->bin().pieces.begin(), it->bin().pieces.end());
  }
  return to_list(samples, regroup(*samples, pieces, {capacity, packing, multiple}));
}

// The values of a bin, which stays alive as long as the array does.
template <class T>
auto bin_array(std::vector<T> PyBin::* values) {
  return [values](nb::handle_t<PyBin> self) {
    PyBin& bin = nb::cast<PyBin&>(self);
    bin.load();
    std::vector<T>& it = bin.*values;
    return OwnedArray<T>(it.data(), {it.size()}, self);
  };
}

void bind_bin(nb::module_& module) {
  nb::class_<PyBin>(module, "Bin", nb::dynamic_attr())
      .def_prop_ro("rows", &PyBin::rows)
      .def_prop_ro("positions",
                   [](const PyBin& self) {
                     nb::list out;
                     for (const data::Piece& piece : self.bin().pieces) {
                       out.append(nb::make_tuple(piece.epoch, piece.position));
                     }
                     return out;
                   })
      .def_prop_ro("tokens", [](const PyBin& self) { return self.bin().tokens; })
      .def_prop_ro("targets", [](const PyBin& self) { return self.bin().targets; })
      .def_prop_ro("weight_sum", [](const PyBin& self) { return self.bin().weight_sum; })
      .def_prop_ro("ids", bin_array(&PyBin::ids_))
      .def_prop_ro("weights", bin_array(&PyBin::weights_))
      .def_prop_ro("position_ids", bin_array(&PyBin::positions_))
      .def_prop_ro("cu_seqlens", bin_array(&PyBin::ends_));
}

// ---- the plan

class PyPlan {
 public:
  PyPlan(const PyCache& cache, const SampleOptions& sample_options, const OrderOptions& options,
         std::uint32_t batch)
      : samples_(or_data_error(Samples::make(cache.cache, sample_options))),
        plan_(or_data_error(Plan::make(samples_, options, batch))) {}

  nb::list at(const std::vector<std::uint64_t>& positions) {
    std::vector<Bin> bins;
    bins.reserve(positions.size());
    for (const std::uint64_t position : positions) {
      bins.push_back(plan_.at(position));
    }
    return to_list(samples_, std::move(bins));
  }

  nb::list packed(std::uint32_t lookahead) { return to_list(samples_, plan_.packed(lookahead)); }

  std::vector<std::uint64_t> sources() const {
    std::vector<std::uint64_t> out;
    for (std::uint32_t i = 0; i < samples_->sources(); ++i) {
      out.push_back(samples_->source_begin(i + 1) - samples_->source_begin(i));
    }
    return out;
  }

  nb::dict lengths() const;
  Plan& plan() { return plan_; }

 private:
  const std::shared_ptr<const Samples> samples_;
  Plan plan_;
};

nb::dict PyPlan::lengths() const {
  const LengthReport& it = samples_->report();
  nb::dict lost;
  for (std::size_t i = 0; i < kLosses; ++i) {
    const std::string name(loss_name(static_cast<Loss>(i)));
    lost[name.c_str()] = nb::make_tuple(it.lost[i], it.listed[i]);
  }
  nb::dict out;
  out["rows"] = it.rows;
  out["tokens"] = it.tokens;
  out["targets"] = it.targets;
  out["p50"] = it.p50;
  out["p90"] = it.p90;
  out["p99"] = it.p99;
  out["longest"] = it.longest;
  out["above"] = it.above;
  out["samples"] = it.samples;
  out["sample_tokens"] = it.sample_tokens;
  out["sample_targets"] = it.sample_targets;
  out["attended_tokens"] = it.attended_tokens;
  out["lost"] = lost;
  return out;
}

void construct_plan(PyPlan* self, const PyCache& cache, std::uint64_t seed, std::uint32_t seq_len,
                    const std::string& overlong, std::uint32_t batch, std::vector<double> weights,
                    std::vector<std::uint32_t> repeats, std::uint64_t epoch_rows, bool validation,
                    std::optional<std::uint32_t> source, bool strict) {
  const std::optional<Overlong> policy = overlong_of(overlong);
  if (!policy) {
    raise_error(data_error_type,
                {ErrorCode::kUsage, strf("unknown overlong policy \"{}\"", overlong), "--overlong",
                 "drop, parts, left, right, turns, split or error"});
  }
  new (self) PyPlan(cache, {seq_len, *policy, validation, source, strict},
                    {seed, std::move(weights), std::move(repeats), epoch_rows}, batch);
}

void bind_plan(nb::module_& module) {
  nb::class_<PyPlan>(module, "Plan")
      .def("__init__", &construct_plan, nb::arg("cache"), nb::kw_only(), nb::arg("seed"),
           nb::arg("seq_len"), nb::arg("overlong") = "drop", nb::arg("batch") = 1,
           nb::arg("weights") = nb::list(), nb::arg("repeats") = nb::list(),
           nb::arg("epoch_rows") = 0, nb::arg("validation") = false,
           nb::arg("source").none() = nb::none(), nb::arg("strict") = false)
      .def_prop_ro("rows", [](PyPlan& self) { return self.plan().rows(); })
      .def_prop_ro("tokens", [](PyPlan& self) { return self.plan().tokens(); })
      .def_prop_ro("lengths", &PyPlan::lengths)
      .def_prop_ro("sources", &PyPlan::sources)
      .def("at", &PyPlan::at, nb::arg("positions"))
      .def("packed", &PyPlan::packed, nb::arg("lookahead") = 64)
      .def_static("regroup", &regrouped, nb::arg("bins"), nb::arg("capacity"), nb::arg("packing"),
                  nb::arg("multiple"));
}

// ---- the bytes of a file

struct PyFileBytes {
  PyFileBytes(const std::string& path, const std::string& file_name, std::uint64_t row_bytes_max)
      : name(file_name),
        stream(or_data_error(open_bytes(or_data_error(file_named(path, name)),
                                        expansion_allowance(row_bytes_max)))) {}

  nb::bytes read(std::size_t size) {
    Bytes data(size);
    data.resize(or_data_error(stream->read(data)));
    const std::string_view text(reinterpret_cast<const char*>(data.data()), data.size());
    if (!std::exchange(started, true)) {
      or_data_error(refuse_binary(text, name));
    }
    return nb::bytes(text.data(), text.size());
  }

  std::string name;
  std::unique_ptr<ByteStream> stream;
  bool started = false;
};

void bind_file_bytes(nb::module_& module) {
  nb::class_<PyFileBytes>(module, "FileBytes")
      .def(
          "__init__",
          [](PyFileBytes* self, const nb::bytes& path, const std::string& name,
             std::uint64_t row_bytes_max) {
            new (self) PyFileBytes(path.c_str(), name, row_bytes_max);
          },
          nb::arg("path"), nb::arg("name"), nb::arg("row_bytes_max"))
      .def("read", &PyFileBytes::read, nb::arg("size"))
      .def("mark_row", [](PyFileBytes& self) { self.stream->mark_row(); })
      .def_prop_ro("taken", [](const PyFileBytes& self) { return self.stream->taken(); });
}

}  // namespace

void bind_data(nb::module_& parent) {
  nb::module_ module =
      parent.def_submodule("data", "Token caches, and the plan of what is trained.");
  data_error_type = make_error_type(
      module, "DataError",
      "The data cannot be used. `code` is like \"E_DATA\", `exit_code` the process exit code.");
  bind_writer(module);
  bind_cache(module);
  bind_bin(module);
  bind_plan(module);
  bind_file_bytes(module);
}

}  // namespace yeto::python
