// SPDX-License-Identifier: Apache-2.0
// data/build as yeto._core.data.build: from the flags about data to their token cache, or to the
// prompts of an RL run.
#include <nanobind/nanobind.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>
#include <unistd.h>

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "arrays.h"
#include "bindings.h"
#include "yeto/artifact/pipeline.h"
#include "yeto/base/clock.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/data/build/build.h"
#include "yeto/data/build/cache_folder.h"
#include "yeto/data/build/prompt_table.h"
#include "yeto/data/build/report.h"
#include "yeto/data/plan/mixing.h"
#include "yeto/data/plan/order.h"
#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/prompt_format.h"
#include "yeto/data/rows/questions.h"
#include "yeto/data/rows/raw_rows.h"
#include "yeto/data/rows/row_stream.h"
#include "yeto/data/rows/sources.h"
#include "yeto/data/rows/splits.h"
#include "yeto/data/tokens/held_out.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

std::string text_of(nb::handle value) {
  if (nb::isinstance<nb::bool_>(value)) {
    return nb::cast<bool>(value) ? "true" : "false";
  }
  return nb::cast<std::string>(nb::str(value));
}

data::FlagTexts flags_of(const nb::dict& recipe) {
  data::FlagTexts out;
  for (const auto& [key, value] : recipe) {
    std::string name = nb::cast<std::string>(key);
    std::replace(name.begin(), name.end(), '_', '-');
    std::vector<std::string>& texts = out[std::move(name)];
    if (nb::isinstance<nb::list>(value) || nb::isinstance<nb::tuple>(value)) {
      for (const nb::handle one : value) {
        texts.push_back(text_of(one));
      }
    } else if (!value.is_none()) {
      texts.push_back(text_of(value));
    }
  }
  return out;
}

// A signal that Python has to answer, such as Ctrl-C.
bool signalled() {
  const nb::gil_scoped_acquire hold;
  return PyErr_CheckSignals() != 0;
}

using Keys = std::optional<std::vector<std::uint64_t>>;

// From yeto.text.chat_model.ChatModel.
data::ChatModel chat_model_of(nb::handle model) {
  return {nb::cast<std::string>(model.attr("refusal")),
          nb::cast<std::vector<std::string>>(model.attr("markers"))};
}

// `make` is build_cache() or build_at_length().
template <class Built>
Result<Built> build(Result<Built> (*make)(const data::BuildRecipe&, const data::BuildSettings&,
                                          const data::BuildHooks&),
                    const data::FlagTexts& flags, bool publish = true, const Keys& keys = {}) {
  const nb::gil_scoped_release free;
  YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(flags));
  recipe.only_keys = keys;
  YETO_ASSIGN(data::BuildSettings settings, data::settings_of(flags));
  settings.publish = publish;
  data::ProgressPrinter printer(stderr, ::isatty(STDERR_FILENO) != 0);
  data::BuildHooks hooks;
  hooks.progress = [&](const data::BuildProgress& now) { printer.show(now, monotonic_now()); };
  hooks.cancelled = signalled;
  return make(recipe, settings, hooks);
}

Result<std::string> summary_at_length(const data::FlagTexts& flags, bool publish,
                                      const Keys& keys) {
  YETO_ASSIGN(const data::FittedData fitted, build(data::build_at_length, flags, publish, keys));
  YETO_ASSIGN(const data::BuildRecipe recipe, data::recipe_of(flags));
  YETO_ASSIGN(const data::BuildSettings settings, data::settings_of(flags));
  const bool strict = settings.tolerance.is_strict;
  YETO_TRY(strict || fitted.refusal ? data::check_length(fitted, strict) : Unit{});
  YETO_ASSIGN(const data::DataSummary summary, data::summary_of(fitted.built));
  return data::summary_json(summary, &fitted);
}

template <class T>
T or_build_error(Result<T> result, const nb::module_& module) {
  if (PyErr_Occurred() != nullptr) {
    throw nb::python_error();  // of the signal's handler
  }
  if (!result) {
    raise_error(nb::object(module.attr("DataError")).ptr(), result.error());
  }
  return std::move(*result);
}

nb::dict fetched_file(const data::SourceFile& file) {
  nb::dict out;
  out["name"] = file.name;
  out["bytes"] = file.bytes;
  out["etag"] = file.tag.empty() ? nb::none() : nb::cast(file.tag);
  out["sha256"] = hex(file.digest);
  return out;
}

nb::dict prompt_source(const data::Source& source, std::uint64_t rows) {
  nb::list files;
  for (const data::SourceFile& file : source.files) {
    if (source.kind == data::SourceKind::kHub || source.kind == data::SourceKind::kObject) {
      files.append(fetched_file(file));
    }
  }
  nb::dict out;
  out["source"] = nb::steal(PyUnicode_DecodeFSDefault(source.word.text.c_str()));
  out["format"] = std::string(data::format_name(source.word.format));
  out["revision"] = source.revision.empty() ? nb::none() : nb::cast(source.revision);
  out["digest"] = hex(source.digest);
  out["files"] = files.size() == 0 ? nb::none() : nb::object(files);
  out["held_out"] = source.word.held_out;
  out["weight"] = source.word.weight ? nb::cast(*source.word.weight) : nb::none();
  out["repeat"] = source.word.repeat;
  out["rows"] = rows;
  return out;
}

nb::dict read_prompts(const data::FlagTexts& flags, int fd, bool has_agent,
                      const nb::module_& module) {
  const data::BuildRecipe recipe = or_build_error(data::recipe_of(flags), module);
  const data::BuildSettings settings = or_build_error(data::settings_of(flags), module);
  const auto read = [&] {
    const nb::gil_scoped_release free;
    return data::read_prompt_table(recipe, settings, fd, has_agent, signalled);
  };
  data::PromptTable table = or_build_error(read(), module);
  nb::list sources;
  for (std::size_t i = 0; i < table.sources.size(); ++i) {
    sources.append(prompt_source(table.sources[i], table.source_rows[i]));
  }
  nb::list columns;
  for (const std::string& name : table.columns) {
    columns.append(data::plain_text(name));
  }
  nb::list mappings;
  for (const data::ColumnMapping& mapping : recipe.rows.columns) {
    mappings.append(nb::make_tuple(mapping.field, data::plain_text(mapping.column)));
  }
  std::string report = table.report.text(3);
  for (const std::string& note : data::file_notes(table.sources)) {
    report += note + "\n";
  }
  nb::dict out;
  out["sources"] = sources;
  out["columns"] = columns;
  out["mappings"] = mappings;
  out["offsets"] = array_of(std::move(table.offsets));
  out["row_keys"] = array_of(std::move(table.row_keys));
  out["prompt_keys"] = array_of(std::move(table.prompt_keys));
  out["image_rows"] = table.image_rows;
  out["rows_read"] = table.report.read();
  out["report"] = nb::steal(PyUnicode_DecodeFSDefault(report.c_str()));
  out["template_args"] = recipe.template_args;
  return out;
}

nb::object decoded_text(const std::string& text) {
  return nb::steal(PyUnicode_DecodeUTF8(text.data(), std::ssize(text), "replace"));
}

// Completes the recipe with what Python knows of the model.
Result<std::vector<data::Source>> sources_for_model(data::RowsRecipe& recipe, bool images,
                                                    nb::handle model) {
  recipe.model = chat_model_of(model);
  if (!images) {
    recipe.images = {};
  }
  const nb::gil_scoped_release free;
  const bridge::CancelScope scope(signalled);
  return data::find_sources(recipe);
}

Result<std::vector<std::string>> visit_questions(const data::FlagTexts& flags, bool images,
                                                 nb::handle model, const nb::callable& visit) {
  YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(flags));
  YETO_ASSIGN(const data::BuildSettings settings, data::settings_of(flags));
  YETO_ASSIGN(const auto sources, sources_for_model(recipe.rows, images, model));
  YETO_TRY(data::check_left_out(sources, settings.tolerance));
  YETO_TRY(data::visit_questions(recipe.rows, sources, [&](const data::AskedRow& row) {
    visit(decoded_text(row.place), row.columns, row.json, decoded_text(row.problem), row.used);
  }));
  return data::file_notes(sources);
}

Result<std::string> visit_rows(const data::FlagTexts& flags, bool images, nb::handle model,
                               const nb::callable& visit) {
  YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(flags));
  YETO_ASSIGN(const data::BuildSettings settings, data::settings_of(flags));
  YETO_ASSIGN(const auto sources, sources_for_model(recipe.rows, images, model));
  YETO_ASSIGN(const auto rows, data::RowStream::open(recipe.rows, sources));
  for (;;) {
    YETO_ASSIGN(const std::optional<data::NormalRow> row, rows->next());
    if (!row) {
      break;
    }
    visit(decoded_text(row->place.text), row->json, row->label == data::Label::kRejected,
          data::held_out_key(row->split_digest(), recipe.val_seed));
  }
  YETO_TRY(rows->report().judge(settings.tolerance));
  return rows->report().text(3);
}

Result<nb::list> prompt_formats(const data::FlagTexts& flags, nb::handle model,
                                const nb::callable& sample) {
  YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(flags));
  recipe.rows.model = chat_model_of(model);
  const auto prompts = [&](std::size_t source) {
    std::vector<data::StringPrompt> out;
    for (const nb::handle prompt : sample(source)) {
      out.push_back({nb::cast<std::string>(prompt), ""});
    }
    return out;
  };
  const std::vector formats(recipe.rows.sources.size(), data::RowFormat::kPromptCompletion);
  YETO_ASSIGN(const auto chosen, data::choose_prompt_formats(recipe.rows, formats, prompts));
  nb::list out;
  for (const data::PromptFormat& one : chosen) {
    out.append(nb::make_tuple(one.is_chat, one.reason.empty() ? "" : prompt_format_text(one)));
  }
  return out;
}

nb::tuple table_of(const data::Table& table) {
  nb::list rows;
  for (const data::TableRow& row : table.rows) {
    rows.append(nb::make_tuple(row.number, row.json, decoded_text(row.problem)));
  }
  nb::list notes;
  for (const std::string& note : table.notes) {
    notes.append(decoded_text(note));
  }
  return nb::make_tuple(rows, notes);
}

void bind_tables(nb::module_& module) {
  module.def("read_table", [module](const nb::bytes& path, const std::vector<std::string>& known) {
    return table_of(or_build_error(data::read_table(path.c_str(), known), module));
  });
  module.def(
      "choose_split",
      [module](const std::vector<std::string>& names, const std::string& split,
               const std::string& where, bool media, bool held_out) {
        data::SourceWord word;
        word.text = where;
        word.held_out = held_out;
        if (!split.empty()) {
          word.split = split;
        }
        const auto kind = media ? data::FolderKind::kMedia : data::FolderKind::kRows;
        const data::Split found = or_build_error(data::choose_split(names, word, kind), module);
        return nb::make_tuple(found.name, found.chosen, found.other_splits, found.unassigned);
      },
      nb::arg("names"), nb::arg("split"), nb::arg("where"), nb::arg("media"),
      nb::arg("held_out") = false);
  module.def("doubtful_splits", &data::doubtful_splits, nb::arg("chosen"), nb::arg("left_out"));
}

void bind_prompts(nb::module_& module) {
  module.def(
      "read_prompts",
      [module](const nb::dict& recipe, int fd, bool has_agent) {
        return read_prompts(flags_of(recipe), fd, has_agent, module);
      },
      nb::arg("recipe"), nb::arg("fd"), nb::arg("has_agent") = false);
  module.def("visit_rows", [module](const nb::dict& recipe, bool images, nb::handle model,
                                    const nb::callable& visit) {
    return decoded_text(or_build_error(visit_rows(flags_of(recipe), images, model, visit), module));
  });
  module.def("visit_questions", [module](const nb::dict& recipe, bool images, nb::handle model,
                                         const nb::callable& visit) {
    nb::list notes;
    for (const std::string& note :
         or_build_error(visit_questions(flags_of(recipe), images, model, visit), module)) {
      notes.append(decoded_text(note));
    }
    return notes;
  });
  module.def("folded_name", [](const std::string& name) { return data::folded_name(name); });
  module.attr("PROMPTS_SAMPLED") = data::kPromptsSampled;
  module.def("prompt_formats",
             [module](const nb::dict& recipe, nb::handle model, const nb::callable& sample) {
               return or_build_error(prompt_formats(flags_of(recipe), model, sample), module);
             });
  module.def(
      "shuffled",
      [](std::uint64_t count, std::uint64_t position, std::uint64_t seed, std::uint32_t source) {
        if (count == 0) {
          throw nb::index_error("there is nothing to shuffle");
        }
        const auto epoch = static_cast<std::uint32_t>(position / count);
        return data::Permutation(count, {seed, source, epoch})[position % count];
      },
      nb::arg("count"), nb::arg("position"), nb::arg("seed"), nb::arg("source") = 0);
  nb::class_<data::Mixing>(module, "Mixing")
      .def("__init__",
           [module](data::Mixing* self, const std::vector<double>& weights) {
             new (self) data::Mixing(or_build_error(data::Mixing::make(weights), module));
           })
      .def("draw", [](data::Mixing& self, std::uint64_t number) {
        const data::Mixing::Draw draw = self.draw(number);
        return nb::make_tuple(draw.source, draw.before);
      });
}

// Texts travel as bytes, because a file's name need not be UTF-8.
nb::dict find_media(const nb::bytes& text, const nb::module_& module) {
  const auto bytes = [](const std::string& one) { return nb::bytes(one.data(), one.size()); };
  data::Source source;
  source.word = or_build_error(data::parse_source({text.c_str(), text.size()}), module);
  const bool here = or_build_error(data::find_media(source), module);
  nb::list names;
  for (const data::SourceFile& file : source.files) {
    names.append(bytes(file.name));
  }
  nb::dict out;
  out["place"] = bytes(here ? data::absolute_place(source.word.place) : source.word.place);
  out["names"] = names;
  out["weight"] = source.word.weight;
  out["repeat"] = source.word.repeat;
  out["rows"] = source.word.rows;
  out["split"] = source.word.split;
  out["config"] = source.word.config;
  out["caption"] = bytes(source.word.caption.value_or(""));
  out["reg"] = source.word.regularization;
  return out;
}

void bind_media(nb::module_& module) {
  module.def("find_media", [module](const nb::bytes& text) { return find_media(text, module); });
  module.def("pipeline_files", [module](const nb::bytes& folder) {
    return or_build_error(artifact::pipeline_files(folder.c_str()), module);
  });
  module.def("shrink_caches", [module](const nb::dict& recipe) {
    const data::BuildSettings settings =
        or_build_error(data::settings_of(flags_of(recipe)), module);
    or_build_error(data::CacheFolder(settings.cache_dir).shrink(settings.cache_bytes_max), module);
  });
}

}  // namespace

void bind_data_build(nb::module_& module) {
  nb::module_ data = nb::cast<nb::module_>(module.attr("data"));
  bind_tables(data);
  bind_prompts(data);
  bind_media(data);
  data.def("fetch_sources", [data](const nb::dict& flags) {
    data::RowsRecipe rows = or_build_error(data::recipe_of(flags_of(flags)), data).rows;
    rows.digests = false;
    std::erase_if(rows.sources, [](const auto& word) { return word.place.starts_with('/'); });
    if (!rows.sources.empty()) {
      or_build_error(data::find_sources(rows), data);
    }
  });
  data.def(
      "build",
      [data](const nb::dict& recipe) {
        return or_build_error(build(data::build_cache, flags_of(recipe)), data).path.string();
      },
      nb::arg("recipe"));
  data.def(
      "summary",
      [data](const nb::dict& recipe, bool publish, const Keys& keys) {
        return or_build_error(summary_at_length(flags_of(recipe), publish, keys), data);
      },
      nb::arg("recipe"), nb::arg("publish") = true, nb::arg("keys").none() = nb::none());
}

}  // namespace yeto::python
