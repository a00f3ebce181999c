// SPDX-License-Identifier: Apache-2.0
// data/build as yeto._core.data.build: from the flags about data to their token cache.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>
#include <unistd.h>

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "bindings.h"
#include "yeto/base/clock.h"
#include "yeto/data/build/build.h"
#include "yeto/data/build/report.h"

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

Result<data::BuiltCache> build(const data::FlagTexts& flags, bool publish = true) {
  const nb::gil_scoped_release free;
  YETO_ASSIGN(const data::BuildRecipe recipe, data::recipe_of(flags));
  YETO_ASSIGN(data::BuildSettings settings, data::settings_of(flags));
  settings.publish = publish;
  data::ProgressPrinter printer(stderr, ::isatty(STDERR_FILENO) != 0);
  data::BuildHooks hooks;
  hooks.progress = [&](const data::BuildProgress& now) { printer.show(now, monotonic_now()); };
  hooks.cancelled = signalled;
  return data::build_cache(recipe, settings, hooks);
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

}  // namespace

void bind_data_build(nb::module_& module) {
  nb::module_ data = nb::cast<nb::module_>(module.attr("data"));
  data.def(
      "build",
      [data](const nb::dict& recipe) {
        return or_build_error(build(flags_of(recipe)), data).path.string();
      },
      nb::arg("recipe"));
  data.def(
      "summary",
      [data](const nb::dict& recipe, bool publish) {
        const data::BuiltCache built = or_build_error(build(flags_of(recipe), publish), data);
        return data::summary_json(or_build_error(data::summary_of(built), data));
      },
      nb::arg("recipe"), nb::arg("publish") = true);
}

}  // namespace yeto::python
