// SPDX-License-Identifier: Apache-2.0
// Boundary::open: options and tensors are checked, the layout and the contract are made.
#include <algorithm>
#include <set>
#include <utility>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/base/rng.h"
#include "yeto/sync/boundary/boundary_impl.h"
#include "yeto/wire/identity.h"
#include "yeto/wire/recipe.h"

namespace yeto::sync {
namespace {

constexpr std::size_t kMaxContractPairs = 64;
constexpr std::size_t kMaxContractName = 64;
constexpr std::size_t kMaxRunId = 64;

Result<std::vector<wire::ContractPair>> make_contract(const BoundaryOptions& options) {
  // The client adds an entry for each of these.
  const std::size_t most = kMaxContractPairs - (has_one_optimizer(options.exchange) ? 1 : 0) -
                           (trains_alone(options.exchange) ? 1 : 0);
  if (options.contract.size() > most) {
    return fail(ErrorCode::kRange, strf("the contract has {} entries; at most {} are allowed",
                                        options.contract.size(), most));
  }
  std::vector<wire::ContractPair> pairs;
  std::set<std::string> names;
  for (const auto& [name, text] : options.contract) {
    if (name.empty() || name.size() > kMaxContractName || !names.insert(name).second) {
      return fail(ErrorCode::kUsage,
                  strf("contract name \"{}\" is empty, too long or given twice", name));
    }
    wire::ContractPair pair;
    pair.name = name;
    const Sha256 digest = sha256(as_bytes_view(text));
    std::copy_n(digest.begin(), pair.hash.size(), pair.hash.begin());
    pairs.push_back(std::move(pair));
  }
  // The same order on every island, however the caller collects them.
  std::sort(pairs.begin(), pairs.end(),
            [](const auto& a, const auto& b) { return a.name < b.name; });
  return pairs;
}

Status check_ranges(const BoundaryOptions& options) {
  if (options.run_id.empty() || options.run_id.size() > kMaxRunId) {
    return fail(ErrorCode::kRange, strf("a run id has 1 to {} characters, \"{}\" has {}", kMaxRunId,
                                        options.run_id, options.run_id.size()));
  }
  if (options.seat && *options.seat == wire::kNoSeat) {
    return fail(ErrorCode::kRange, strf("seat {} is out of range", *options.seat));
  }
  if (options.streams > kMaxDataStreams) {
    return fail(ErrorCode::kRange,
                strf("{} data streams; 0 to {} are allowed", options.streams, kMaxDataStreams));
  }
  if (options.max_alone <= 0 || options.retry_first <= 0 ||
      options.retry_most < options.retry_first) {
    return fail(ErrorCode::kRange, "max_alone and the retry delays must be greater than 0");
  }
  if (static_cast<bool>(options.stage) != static_cast<bool>(options.read_staged)) {
    return fail(ErrorCode::kUsage, "the callbacks stage and read_staged must be given together");
  }
  return Unit{};
}

Status check_recipe(const BoundaryOptions& options, std::size_t tensors) {
  if (options.recipe.has_value() != has_one_optimizer(options.exchange) ||
      static_cast<bool>(options.take_gradient) != exchanges_gradients(options.exchange)) {
    return fail(ErrorCode::kUsage, trains_alone(options.exchange)
                                       ? "local_optimizer needs a recipe, and no take_gradient"
                                       : "a recipe and take_gradient must be given together");
  }
  if (!options.recipe) {
    return Unit{};
  }
  if (options.recipe->training.tensors.size() != tensors) {
    return fail(ErrorCode::kUsage, "the recipe needs one entry for each tensor");
  }
  const std::string fault = wire::recipe_fault(*options.recipe);
  return fault.empty() ? Status(Unit{}) : fail(ErrorCode::kRange, fault, "the recipe");
}

Status check_credentials(const BoundaryOptions& options) {
  if (options.tls.any() && !options.tls.all()) {
    return fail(ErrorCode::kUsage, "TLS needs three files: certificate, key and CA", {},
                "give --tls-cert, --tls-key and --tls-ca together");
  }
  if (options.tls.any() && (!options.token_file.empty() || options.insecure)) {
    return fail(ErrorCode::kConflict,
                strf("TLS and {} cannot be used together",
                     options.insecure ? "--insecure" : "a token file"),
                {}, "with TLS, the certificate identifies the island");
  }
  if (!options.tls.any() && options.token_file.empty()) {
    return fail(ErrorCode::kUsage, "no token file and no certificate was given", {},
                "every island must authenticate: pass its seat-<n>.key file with --token-file, or "
                "pass --tls-cert, --tls-key and --tls-ca");
  }
  return Unit{};
}

// The certificate must be of our seat, or every syncer would refuse it.
Status check_own_identity(const net::Tls& tls, const BoundaryOptions& options) {
  const std::string needed =
      wire::identity_of(options.run_id, wire::Role::kLearner, options.seat.value_or(wire::kNoSeat));
  const std::vector<std::string>& uris = tls.own_uris();
  if (std::find(uris.begin(), uris.end(), needed) == uris.end()) {
    return fail(ErrorCode::kPermission, strf("the certificate does not name {}", needed),
                options.tls.cert.string(),
                strf("pass this island's certificate, which has subjectAltName = URI:{}", needed));
  }
  return Unit{};
}

Result<client::CourierOptions> make_courier_options(const BoundaryOptions& options) {
  client::CourierOptions courier;
  const client::Reach reach =
      options.tls.any() || options.insecure ? client::Reach::kAnywhere : client::Reach::kLoopback;
  YETO_ASSIGN(courier.endpoint, client::Endpoint::parse(options.syncer, options.run_id, reach));
  if (options.tls.any()) {
    YETO_ASSIGN(courier.tls, net::Tls::load(options.tls, true));
    courier.tls_files = options.tls;
    YETO_TRY(check_own_identity(*courier.tls, options));
    courier.syncer_uri = wire::syncer_identity(options.run_id);
  } else {
    YETO_ASSIGN(courier.key, client::read_seat_key(options.token_file));
  }
  courier.retry_first = options.retry_first;
  courier.retry_most = options.retry_most;
  return courier;
}

std::vector<TensorSpec> specs_of(const std::vector<TensorView>& tensors) {
  std::vector<TensorSpec> specs;
  for (const TensorView& tensor : tensors) {
    TensorSpec spec;
    spec.name = tensor.name;
    spec.shape = tensor.shape;
    specs.push_back(std::move(spec));
  }
  return specs;
}

// Nothing where there is no state, or one that is not of this place.
Result<std::optional<client::SavedState>> saved_state(const BoundaryOptions& options,
                                                      const Layout& layout) {
  if (options.state.empty()) {
    return std::optional<client::SavedState>();
  }
  YETO_ASSIGN(client::SavedState saved, client::SavedState::decode(options.state));
  if (saved.run_id != options.run_id || saved.seat != options.seat ||
      saved.layout != layout.fingerprint() || saved.sliced != static_cast<bool>(options.slices)) {
    log(LogLevel::kInfo, "boundary",
        "the saved sync state is from a different run, island or layout (run {}, island {}{}); "
        "loading the global weights instead",
        saved.run_id, saved.seat, saved.sliced ? ", sharded across ranks" : "");
    return std::optional<client::SavedState>();
  }
  if (!saved.fits(layout)) {
    return fail(ErrorCode::kData, "the saved sync state does not match its own tensor layout");
  }
  return std::optional<client::SavedState>(std::move(saved));
}

}  // namespace

Result<std::unique_ptr<Boundary>> Boundary::open(BoundaryOptions options,
                                                 std::vector<TensorView> tensors) {
  YETO_TRY(check_ranges(options));
  YETO_TRY(check_credentials(options));
  YETO_TRY(check_tensors(tensors, !options.slices));
  YETO_TRY(check_recipe(options, tensors.size()));
  if (has_one_optimizer(options.exchange)) {
    options.layout = {1, FragmentPattern::kMixed, MergeMode::kAvg};
  }
  BoundaryParts parts;
  parts.client.recipe = options.recipe;
  parts.client.exchange = options.exchange;
  parts.client.state_in_bucket = options.state_in_bucket;
  parts.client.follows_note = options.follows_note && !trains_alone(options.exchange);
  YETO_ASSIGN(parts.layout, make_layout(specs_of(tensors), options.layout));
  YETO_ASSIGN(parts.client.contract, make_contract(options));
  YETO_ASSIGN(parts.courier, make_courier_options(options));
  YETO_ASSIGN(parts.saved, saved_state(options, parts.layout));
  parts.client.run_id = options.run_id;
  parts.client.seat = options.seat.value_or(wire::kNoSeat);
  parts.client.incarnation = random_u64();
  parts.client.profile = options.profile;
  parts.client.streams = options.streams;
  parts.client.device = options.device.substr(0, 256);
  options.state = {};
  parts.options = std::move(options);
  return std::unique_ptr<Boundary>(
      new Boundary(std::make_unique<Impl>(std::move(parts), std::move(tensors))));
}

}  // namespace yeto::sync
