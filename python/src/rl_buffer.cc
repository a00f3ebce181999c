// SPDX-License-Identifier: Apache-2.0
// rl/buffer as yeto._core.rl_buffer. Every call holds the GIL, which makes the objects thread-safe.
#include <nanobind/nanobind.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/set.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/unique_ptr.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <array>
#include <utility>

#include "arrays.h"
#include "bindings.h"
#include "yeto/base/rng.h"
#include "yeto/base/utf8.h"
#include "yeto/rl/buffer/reader.h"
#include "yeto/rl/buffer/writer.h"

namespace nb = nanobind;

namespace yeto::python::rl_buffer {
namespace {

PyObject* error_type = nullptr;

template <class T>
T value_of(Result<T> result) {
  if (!result) {
    raise_error(error_type, result.error());
  }
  return std::move(*result);
}

ByteView view_of(const nb::bytes& bytes) {
  return {static_cast<const std::uint8_t*>(bytes.data()), bytes.size()};
}
nb::bytes to_python(const Bytes& bytes) { return nb::bytes(bytes.data(), bytes.size()); }

// Text from users' code may hold lone surrogates, which UTF-8 cannot represent.
std::string text_of(nb::handle text) {
  const nb::bytes bytes(text.attr("encode")("utf-8", "replace"));
  return {bytes.c_str(), bytes.size()};
}

template <class T>
std::vector<T> values_of(nb::handle values, const char* dtype) {
  const nb::bytes bytes(
      nb::module_::import_("numpy").attr("asarray")(values, dtype).attr("tobytes")());
  std::vector<T> out(bytes.size() / sizeof(T));
  std::ranges::copy(view_of(bytes), reinterpret_cast<std::uint8_t*>(out.data()));
  return out;
}

std::uint32_t integer_of(nb::handle value) { return nb::cast<std::uint32_t>(value); }

rl::Episode episode_of(nb::handle given) {
  rl::Episode episode;
  episode.finish = text_of(given.attr("finish"));
  episode.error = text_of(given.attr("error"));
  episode.reward = nb::cast<std::optional<double>>(given.attr("reward"));
  for (const nb::handle item : given.attr("components").attr("items")()) {
    episode.components[text_of(item[0])] = nb::cast<double>(item[1]);
  }
  episode.refusals = nb::cast<rl::Refusals>(nb::getattr(given, "refusals", nb::dict()));
  for (const nb::handle source : given.attr("samples")) {
    rl::Sample& sample = episode.samples.emplace_back();
    sample.ids = values_of<std::int32_t>(source.attr("ids"), "int32");
    sample.loss_mask = values_of<std::uint8_t>(source.attr("loss_mask"), "bool");
    sample.logprobs = values_of<float>(source.attr("logprobs"), "float32");
    if (const nb::object scores = nb::getattr(source, "teacher_logprobs", nb::none());
        !scores.is_none()) {
      sample.teacher_logprobs = values_of<float>(scores, "float32");
    }
    for (const nb::handle span : source.attr("versions")) {
      sample.versions.push_back({integer_of(span[0]), integer_of(span[1]), integer_of(span[2])});
    }
  }
  return episode;
}

rl::Group group_of(nb::handle given) {
  rl::Group group{nb::cast<std::uint64_t>(given.attr("position")), {}};
  group.lost_attempts = integer_of(nb::getattr(given, "lost_attempts", nb::int_(0)));
  for (const nb::handle episode : given.attr("episodes")) {
    group.episodes.push_back(episode_of(episode));
  }
  return group;
}

nb::bytes encode_group(nb::handle given) {
  const rl::Group group = group_of(given);
  return to_python(value_of(rl::encode_segment({&group, 1})));
}

nb::tuple to_python(rl::Episode episode) {
  nb::list samples;
  for (rl::Sample& sample : episode.samples) {
    nb::list spans;
    for (const rl::VersionSpan& span : sample.versions) {
      spans.append(nb::make_tuple(span.begin, span.end, span.version));
    }
    samples.append(nb::make_tuple(
        array_of(std::move(sample.ids)), array_of(std::move(sample.loss_mask)),
        array_of(std::move(sample.logprobs)), spans, array_of(std::move(sample.teacher_logprobs))));
  }
  return nb::make_tuple(samples, episode.finish, episode.reward, episode.components, episode.error,
                        episode.refusals);
}

nb::list to_python(std::vector<rl::Group> groups) {
  nb::list list;
  for (rl::Group& group : groups) {
    nb::list episodes;
    for (rl::Episode& episode : group.episodes) {
      episodes.append(to_python(std::move(episode)));
    }
    list.append(nb::make_tuple(group.position, episodes, group.lost_attempts));
  }
  return list;
}

std::map<std::string, std::uint64_t> to_python(const rl::Ledger& ledger) {
  return {{"trained", ledger.trained}, {"filtered", ledger.filtered},
          {"stale", ledger.stale},     {"duplicate", ledger.duplicate},
          {"failed", ledger.failed},   {"invalid", ledger.invalid},
          {"waiting", ledger.waiting}, {"received", ledger.received}};
}

std::map<std::string, std::uint64_t> to_python(const rl::Outcomes& outcomes) {
  return {{"finished", outcomes.finished},
          {"limit", outcomes.limit},
          {"abandoned", outcomes.abandoned},
          {"lost", outcomes.lost}};
}

std::map<std::string, std::uint64_t> count_outcomes(nb::handle episodes) {
  rl::Outcomes outcomes;
  for (const nb::handle episode : episodes) {
    outcomes.count(text_of(episode.attr("finish")), !episode.attr("reward").is_none());
  }
  return to_python(outcomes);
}

nb::object next_request(rl::Poller& poller, double now) {
  constexpr std::array kKinds{"list", "get", "put", "delete"};
  const rl::Request* const request = poller.next(from_seconds(now));
  if (request == nullptr) {
    return nb::none();
  }
  return nb::make_tuple(kKinds.at(static_cast<std::size_t>(request->kind)), request->folder,
                        request->key, to_python(request->content));
}

void bind_poller(nb::module_& module) {
  using rl::Poller;
  nb::class_<Poller>(module, "Poller")
      .def("list_every", [](Poller& self, double s) { self.list_every(from_seconds(s)); })
      .def("begin_poll", [](Poller& self, double now) { self.begin_poll(from_seconds(now)); })
      .def("next", &next_request)
      .def("complete",
           [](Poller& self, std::vector<std::string> keys, const nb::bytes& content) {
             const ByteView view = view_of(content);
             self.complete(rl::Reply{std::move(keys), Bytes(view.begin(), view.end())});
           })
      .def("fail",
           [](Poller& self, std::string_view code, nb::handle what, nb::handle where) {
             const bool damaged = code == "E_DAMAGED" || code == "E_DATA";
             const ErrorCode other = damaged ? ErrorCode::kDamaged : ErrorCode::kIo;
             self.complete(fail(code == "E_NOT_FOUND" ? ErrorCode::kNotFound : other,
                                utf8_fit(text_of(what), 1000), text_of(where)));
           })
      .def("take_warnings", &Poller::take_warnings)
      .def("store_error", &Poller::store_error)
      .def("fenced", &Poller::fenced);
}

std::unique_ptr<rl::Reader> open_reader(nb::handle given, double timeout,
                                        const std::optional<nb::bytes>& state) {
  rl::ReaderSettings settings;
  rl::RoundRules& rules = settings.rules;
  rules.groups_per_round = integer_of(given.attr("groups_per_round"));
  rules.max_policy_age = integer_of(given.attr("max_policy_age"));
  rules.retry_stale = nb::cast<bool>(given.attr("retry_stale"));
  rules.replace_without_variance = nb::cast<bool>(given.attr("replace_without_variance"));
  rules.min_rewarded_episodes = integer_of(given.attr("min_rewarded_episodes"));
  rules.rounds = nb::cast<std::optional<std::uint32_t>>(given.attr("rounds"));
  rules.seat = integer_of(given.attr("seat"));
  rules.seats = integer_of(given.attr("seats"));
  rules.episodes_per_group = integer_of(given.attr("episodes_per_group"));
  rules.filter_metric = text_of(given.attr("filter_metric"));
  settings.keep_segments = nb::cast<bool>(given.attr("keep_segments"));
  settings.timeout = from_seconds(timeout);
  settings.nonce = random_u64();
  return value_of(
      rl::Reader::open(settings, state ? std::optional(view_of(*state)) : std::nullopt));
}

nb::tuple status_of(const rl::Reader& reader) {
  nb::list workers;
  for (const rl::WorkerStatus& worker : reader.workers()) {
    workers.append(
        nb::make_tuple(worker.name, worker.alive, worker.version, worker.waiting_for, worker.note));
  }
  const rl::Rounds& rounds = reader.rounds();
  return nb::make_tuple(to_python(rounds.ledger()), rounds.ready_groups(), reader.failed_share(),
                        reader.last_episode_error(), rounds.filtered_in_a_row(),
                        rounds.filtered_reward(), reader.store_error(), workers,
                        to_python(rounds.episodes()), rounds.episodes().refusals);
}

void bind_reader(nb::module_& module) {
  using rl::Reader;
  nb::class_<Reader, rl::Poller>(module, "Reader")
      .def_static("open", &open_reader, nb::arg(), nb::arg(), nb::arg().none())
      .def("announce",
           [](Reader& self, std::string key, std::uint32_t version) {
             value_of(self.announce({std::move(key), version}));
           })
      .def("take",
           [](Reader& self) {
             rl::Round round = self.take().value_or(rl::Round{});
             return nb::make_tuple(to_python(std::move(round.trained)),
                                   to_python(std::move(round.rejected)));
           })
      .def("set_undrawn", &Reader::set_undrawn)
      .def("set_rounds", &Reader::set_rounds, nb::arg(), nb::arg().none())
      .def("next_position", [](const Reader& self) { return self.rounds().next_position(); })
      .def("state", [](const Reader& self) { return to_python(self.state()); })
      .def("cut_is_durable",
           [](Reader& self, const nb::bytes& state) {
             value_of(self.cut_is_durable(view_of(state)));
           })
      .def("segments_to_remove", &Reader::segments_to_remove)
      .def("has_busy_worker",
           [](const rl::Reader& self) {
             return std::ranges::any_of(self.workers(),
                                        [](const auto& one) { return one.alive && one.busy; });
           })
      .def("status", &status_of);
}

std::unique_ptr<rl::Writer> open_writer(const std::string& name, std::uint64_t spool_bytes_max,
                                        double timeout) {
  if (!rl::is_worker_name(name)) {
    raise_error(error_type, {ErrorCode::kRange, "the rollout worker's name is invalid", name,
                             "use 1 to 64 letters, digits, hyphens and underscores"});
  }
  return std::make_unique<rl::Writer>(
      rl::WriterSettings{name, spool_bytes_max, from_seconds(timeout), random_u64()});
}

void bind_writer(nb::module_& module) {
  using rl::Writer;
  nb::class_<Writer, rl::Poller>(module, "Writer")
      .def_static("open", &open_writer)
      .def(
          "report",
          [](Writer& self, std::optional<std::string> key, nb::handle note) {
            self.report(std::move(key), text_of(note));
          },
          nb::arg().none(), nb::arg())
      .def("set_busy", &Writer::set_busy)
      .def("leave", &Writer::leave)
      .def("has_spooled_groups", &Writer::has_spooled_groups)
      .def("claim", &Writer::claim)
      .def("spool_key", &Writer::spool_key)
      .def("spooled", &Writer::spooled)
      .def("release_key", &Writer::release_key)
      .def("waiting_for", &Writer::waiting_for);
}

void bind_all(nb::module_& module) {
  error_type = make_error_type(module, "Error", "The sample buffer refused something.");
  module.attr("OBJECT_BYTES_MAX") = rl::kObjectBytesMax;
  bind_poller(module);
  bind_reader(module);
  bind_writer(module);
  module.def("encode_group", &encode_group);
  module.def("count_outcomes", &count_outcomes);
  module.def("has_variance", [](nb::handle group, nb::handle metric) {
    return rl::has_variance(group_of(group), text_of(metric));
  });
  module.def("decode_segment", [](const nb::bytes& content, std::string_view where) {
    return to_python(value_of(rl::decode_segment(view_of(content), where)));
  });
  module.def("decode_ledger", [](const nb::bytes& content, std::string_view where) {
    const rl::Control control = value_of(rl::decode_control(view_of(content), where));
    return std::pair(to_python(control.ledger),
                     control.episodes ? std::optional(to_python(*control.episodes)) : std::nullopt);
  });
}

}  // namespace
}  // namespace yeto::python::rl_buffer

void yeto::python::bind_rl_buffer(nb::module_& module) {
  nb::module_ inner = module.def_submodule("rl_buffer", "The state machines of the sample buffer.");
  rl_buffer::bind_all(inner);
}
