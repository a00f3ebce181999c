// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/redactor.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <utility>

#include "yeto/base/words.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {
namespace {

// In these patterns a line's end is a backslash and a letter, a quote may have any number of
// backslashes before it, and a value never ends within an escape.
#define QUOTE R"(\\*["'])"
#define GIVEN R"((?![$<{%*]))"  // not $NAME, <name>, {name} or ***
// What may follow a name like DB_PASSWORD up to its value: ="…", ": "…", =…, : …
#define NAME_END R"([\w-]{0,40}+)"
#define EQUALS_QUOTED "(?:" QUOTE ")?[ ]{0,3}=>?[ ]{0,3}" QUOTE GIVEN
#define COLON_QUOTED "(?:" QUOTE ")?[ ]{0,3}:[ ]{0,3}" QUOTE GIVEN
#define EQUALS_BARE "=" GIVEN
#define COLON_BARE ":[ ]{1,3}" GIVEN R"((?=[^\s"'\\]*[0-9]))"
#define UNTIL_QUOTE "(?=" QUOTE ")"
#define BARE R"([^\s"'\\;&|,(){}\[\]<>])"
#define UNTIL_BARE_END R"((?=[\s"'\\;&|]|$))"
// A password may be any word; tokens and keys are long, or have digits but are no plain number.
#define TOKEN_LIKE R"((?=[^\s"'\\]*[0-9]|[^\s"'\\]{16})(?![0-9]{1,11}(?!\w)))"
// NAME=value as in .env files: any word but a switch or a plain number.
#define ENV_NAME \
  "(?-i:(?<=SECRET|TOKEN|CREDENTIALS|API_KEY|APIKEY|SECRET_KEY|ACCESS_KEY|PRIVATE_KEY))="
#define NO_SWITCH "(?!(?:true|false|yes|no|on|off|none|null|[0-9]{1,11})" UNTIL_BARE_END ")"
// A name and its value in two fields: Kubernetes' `name:` and `value:`, --name and --value.
#define THEN_VALUE                                                              \
  "(?:(?:" QUOTE R"()?(?:\\+[rn])+[ ]*value:[ ]+|,ParameterValue=|(?:)" QUOTE   \
  ")?[ ]--value[ =]|" QUOTE R"(,?(?:[ ]|\\+[rn])*(?:)" QUOTE ")?value(?:" QUOTE \
  ")?[ ]?[:=][ ]?(?=" QUOTE "))"

// A command is a line for a shell, or a list of strings in JSON, JavaScript or Python.
#define SPACES R"((?:[ ]++(?:(?:\\\\\\)++n[ ]*+)?))"  // may continue on the next line
#define COMMA R"(,(?:[ ]|\\++n)*+)"
#define SHELL_WORD                                                                       \
  R"((?:(?<=[ =]|[ ]-\w)(?>'.{0,4000}?'|\\++".{0,4000}?"(?=[ ;|&)]|\\+n))|\$\([^)]*+\))" \
  R"(|[^\s"'\\;&|`()])++)"
// One of these programs and any of its arguments, up to where the next one begins.
#define PROGRAM(programs)                                                                      \
  R"((?:(?<=bin/)|(?<![/.-]|--name[ ]))(?:)" programs R"()(?:\.exe)?(?:(?:)" SPACES SHELL_WORD \
  "){0,40}" SPACES "|" QUOTE R"(,[^\]]{0,2000}["'](?<=[,\[ \\]["'])))"
#define NEXT_ARGUMENT "(?:[ ]|" QUOTE COMMA "(?=" QUOTE "))"
#define SUBCOMMAND(name) NEXT_ARGUMENT "(?:" QUOTE ")?" name
// The rest of an argument, after `prefix`: in quotes, at the end of a string, or bare. A quote
// before punctuation ends the string that holds the command.
#define AFTER(prefix)                                                                              \
  "(?|(?:" QUOTE prefix "|" prefix QUOTE ")" GIVEN R"((?![ ,;+)\]}])([^"'\\]{3,200}))" UNTIL_QUOTE \
  "|" prefix GIVEN R"((?!-)(?|([^\s"'\\]{3,200})(?=)" QUOTE R"([,\]])|([^\s"'\\;&|<>`()]{3,}))))"
#define PASSWORD AFTER("")
#define TO_VALUE "(?:=|" NEXT_ARGUMENT ")"
#define USER_AND_PASSWORD(separator) AFTER(R"([^\s"':%,]*+)" separator)

constexpr std::string_view kProviderKeys =
    "(?:sk-(?=[A-Za-z_-]*[0-9])[\\w-]{20,}|gh[pousr]_[A-Za-z0-9]{20,}|github_pat_\\w{20,}"
    "|glpat-[\\w-]{20,}|(?:AKIA|ASIA)[A-Z0-9]{16}(?![A-Za-z0-9])|xox[abeoprs]-[A-Za-z0-9-]{10,}"
    "|AIza[\\w-]{35}|ya29\\.[\\w-]{20,}|GOCSPX-[\\w-]{20,}|hf_[A-Za-z0-9]{30,}"
    "|[sr]k_(?:live|test)_[A-Za-z0-9]{16,}|whsec_[A-Za-z0-9+/=]{20,}|npm_[A-Za-z0-9]{36}"
    "|pypi-[\\w-]{50,}|SG\\.[\\w-]{16,}\\.[\\w-]{16,}|dop_v1_[a-f0-9]{64}|gsk_[A-Za-z0-9]{30,}"
    "|xai-[A-Za-z0-9]{30,}|nvapi-[\\w-]{30,}|r8_[A-Za-z0-9]{30,}|dckr_pat_[\\w-]{20,}"
    "|shp(?:at|ca|pa|ss)_[a-fA-F0-9]{32}|lin_api_[A-Za-z0-9]{30,}|ntn_[A-Za-z0-9]{30,}"
    "|hvs\\.[\\w-]{20,}|tskey-[\\w-]{20,}|AGE-SECRET-KEY-1[A-Z0-9]{50,})";

enum RuleFlags : unsigned {
  kPlain = 0,
  kWordStart = 1,   // no letter or digit may stand before it
  kNameBefore = 2,  // an e-mail address begins before its @
  kRandom = 4,      // only if it looks like drawn at random
  kAbsolute = 8,    // not within a relative path
};

struct SecretRule {
  std::string_view kind;
  unsigned flags;
  std::string_view words;  // what it begins with, in any case, separated by |
  std::string_view pattern;
};

// The first rule that fits a place counts.
constexpr SecretRule kRedactionRules[] = {
    {"private-key", kPlain, "-----begin",
     "(?s)-----BEGIN [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----"
     "(?:.{0,20000}?-----END [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----"
     R"(|(?:\\+[nrt]|[A-Za-z0-9+/=:, -])*))"},
    {"api-key", kWordStart,
     "sk-|ghp_|gho_|ghu_|ghs_|ghr_|github_pat_|glpat-|akia|asia|xoxa-|xoxb-|xoxe-|xoxo-|xoxp-|"
     "xoxr-|xoxs-|aiza|ya29.|gocspx-|hf_|sk_live_|sk_test_|rk_live_|rk_test_|whsec_|npm_|pypi-|"
     "sg.|dop_v1_|gsk_|xai-|nvapi-|r8_|dckr_pat_|shpat_|shpca_|shppa_|shpss_|lin_api_|ntn_|hvs.|"
     "tskey-|age-secret-key-1",
     kProviderKeys},
    {"jwt", kWordStart, "eyj", R"(eyJ[\w-]{10,}\.[\w-]{4,}\.[\w-]*)"},
    {"authorization", kPlain, "authorization",
     "(?i)authorization(?:" QUOTE ")?[ ]{0,3}[:=][ ]{0,3}(?:" QUOTE ")?(?|"
     R"((?:bearer|basic|token|apikey)[ ]+(?![$<{%])([^\s"'\\,;]{4,})|(?![$<{%])([^\s"'\\,;]{16,})))"},
    {"authorization", kWordStart, "bearer ",
     R"((?i)bearer[ ]+((?=[A-Za-z._~+/=-]*[0-9])[\w.~+/=-]{16,}))"},
    {"cookie", kPlain, "cookie",
     "(?i)cookie(?:" QUOTE ")?[ ]{0,3}:[ ]{0,3}(?:" QUOTE ")?"
     R"(([^\s=;,"'\\]+=[^\s;"'\\]+(?:;[ ]?[^\s=;,"'\\]+(?:=[^\s;"'\\]*)?)*))"},
    {"url-password", kPlain, "://", R"(://[^\s/:@"'\\]*:(?![$<{%])([^\s/@"'\\]+)@)"},
    {"env", kPlain, "password|passwd|passphrase|_pass|_pwd",
     "(?i)(?:passw(?:or)?d|passphrase|_pass(?![a-z])|_pwd(?![a-z]))" NAME_END "(?|" EQUALS_QUOTED
     R"(([^"'\\]{3,200}))" UNTIL_QUOTE "|" COLON_QUOTED R"(([^\s"'\\]{3,}))" UNTIL_QUOTE
     "|" EQUALS_BARE "(" BARE "{3,})" UNTIL_BARE_END "|" COLON_BARE "(" BARE "{6,}))"},
    {"env", kPlain,
     "secret|token|credential|apikey|api-key|api_key|_key|_auth|accountkey|accesskey|privatekey",
     "(?i)(?:secret|token(?!s|iz)|credentials?|api[_-]?key|_key|_auth|accountkey|accesskey"
     "|privatekey)" NAME_END "(?|" ENV_NAME QUOTE GIVEN NO_SWITCH R"(([^"'\\]{3,200}))" UNTIL_QUOTE
     "|" ENV_NAME GIVEN NO_SWITCH "(" BARE "{3,})" UNTIL_BARE_END "|" EQUALS_QUOTED TOKEN_LIKE
     R"(([^\s"'\\]{6,}))" UNTIL_QUOTE "|" COLON_QUOTED TOKEN_LIKE R"(([^\s"'\\]{6,}))" UNTIL_QUOTE
     "|" EQUALS_BARE TOKEN_LIKE "(" BARE "{6,})" UNTIL_BARE_END "|" COLON_BARE TOKEN_LIKE "(" BARE
     "{12,}))"},
    {"env", kPlain, "password|passwd|passphrase|_pass|_pwd|secret|token|apikey|_key",
     "(?i)(?:pass(?:w(?:or)?d|phrase)|_pass|_pwd|secret|token|apikey|(?<=api|secret|access|private)"
     "_key)" THEN_VALUE NO_SWITCH PASSWORD},
    // clang-format off
    // Long options mean the same in every program.
    {"password", kWordStart, "--",
     "--(?!no-|ask-|skip-)(?:[a-z]+-){0,3}[a-z]*"
     "(?:password|passwd|passphrase|(?<=-|require|store)pass|pwd)" TO_VALUE PASSWORD},
    {"password", kWordStart, "--",
     "--(?:[a-z]+-){0,3}(?:token|secret|(?:api|access|secret|account)-?key)" NEXT_ARGUMENT
     AFTER(TOKEN_LIKE R"((?=[\w.+/~-]{6,}+=*+(?![\w=])))")},
    {"password", kWordStart, "-pass|-storepass|-keypass|-srcstorepass|-deststorepass",
     "(?<!-)-(?:[Pp]assword|[a-z]+pass|pass(?:in|out)?(?=[^a-z]++pass:))" NEXT_ARGUMENT
     AFTER("(?:pass:)?+(?!env:|file:)")},
    // A password by its position, in SQL, or on the standard input.
    {"password", kWordStart, "mysqladmin|nmcli|machine ",
     PROGRAM(R"(mysqladmin|nmcli|machine[ ][\w.-]+[ ]login)") "password" NEXT_ARGUMENT PASSWORD},
    {"password", kWordStart, "htpasswd",  // With -n, it takes no file.
     R"(htpasswd(?=(?:[ ]-\w+)*[ ]-\w*b)(?:(?=(?:[ ]-\w+)*[ ]-\w*n)(?:[ ]-\w+)++)"
     R"(|(?:[ ]-\w+)++[ ])" SHELL_WORD ")[ ]" SHELL_WORD "[ ]" PASSWORD},
    {"password", kWordStart, "set ",
     R"((?i)set(?<=config.set|configure.set)[ ][\w./:-]*)"
     "(?:password|requirepass|token|secret|secret_access_key)[ ]" PASSWORD},
    {"password", kWordStart, "identified |password '",
     R"((?i)(?:identified(?:[ ]with[ ]\w+)?[ ]by|(?-i:PASSWORD))"
     "|(?<=with[ ]|login[ ]|encrypted[ ])password)[ ](?=" QUOTE ")" PASSWORD},
    {"password", kWordStart, "echo |printf ",
     R"((?:echo(?:[ ]-[ne]+)?|printf(?:[ ]\S*%s\S*)?)[ ](?=[^|]{3,200}+\|[ ]*+)"
     R"((?:sudo[ ](?:-\w[ ])*-k?S|(?:sudo[ ])?chpasswd)"
     R"(|[^|;&\\]{0,200}(?:--password-stdin|--with-token|passwd[ ]--stdin))))"
     AFTER(R"((?:[\w-]+:(?=[^|]*\|[ a-z]*chpasswd))?+)") "(?:" QUOTE R"()?[ ]*\|)"},
    // Short options mean a password only in some programs.
    {"password", kWordStart, "mysql|mariadb|7z|rar|unrar",
     PROGRAM("(?:mysql|mariadb)(?:-?(?:dump|admin|import|check|show|pump|sh|binlog|slap))?"
             "|7z[azr]?|(?:un)?rar")
     R"(-p(?!(?:rint[0f]?|rune|erm|ath)\b))" PASSWORD},  // Those are options of `find`.
    {"password", kWordStart, "sshpass",
     "sshpass(?:" SUBCOMMAND("-v") ")?" SUBCOMMAND("-p") TO_VALUE "?" PASSWORD},
    {"password", kWordStart,
     R"(docker|podman|nerdctl|buildah|skopeo|oras|registry|acr|az |az\|az'|oc |oc\|oc'|cf )",
     PROGRAM("(?:docker|podman|nerdctl|buildah|skopeo|oras|registry|acr|az|oc|cf)"
             SUBCOMMAND("login"))
     "-p" TO_VALUE "?" PASSWORD},
    {"password", kWordStart, "mongo|cqlsh|cypher-shell|twine",
     PROGRAM("mongo(?:sh|dump|restore|export|import|stat|top)?|cqlsh|cypher-shell|twine")
     "-p" TO_VALUE "?" PASSWORD},
    {"password", kWordStart, "sqlcmd|bcp|ipmitool|mosquitto_|zip|unzip",
     PROGRAM("sqlcmd|bcp|ipmitool|mosquitto_[ps]ub|(?:un)?zip") "-P" TO_VALUE "?" PASSWORD},
    {"password", kWordStart, "redis-|valkey-",
     PROGRAM("(?:redis|valkey)-(?:cli|benchmark)") "-a" TO_VALUE "?" PASSWORD},
    {"password", kWordStart, "ldap|security",
     PROGRAM("ldap(?:search|add|modify|delete|passwd|whoami)"
             "|security" SUBCOMMAND("add-[a-z]+-password"))
     "-w" TO_VALUE "?" PASSWORD},
    {"password", kWordStart, "openssl",
     PROGRAM("openssl" SUBCOMMAND(R"((?:enc|aes[\w-]*))")) "-[kK]" TO_VALUE PASSWORD},
    {"password", kWordStart, "ssh-keygen", PROGRAM("ssh-keygen") "-[NP]" TO_VALUE "?" PASSWORD},
    {"password", kWordStart, "curl",
     PROGRAM("curl") R"((?:-[sSkfviILO]*[uU]|--(?:proxy-)?user\b))" TO_VALUE "?"
     USER_AND_PASSWORD(":")},
    {"password", kWordStart, R"(http |https |http\|http'|xh )",
     PROGRAM("https?|xh") "(?:-a|--auth)" TO_VALUE USER_AND_PASSWORD(":")},
    {"password", kWordStart, "smbclient|rpcclient|lftp",
     PROGRAM("smbclient|rpcclient|lftp") "(?:-[uU]|--user)" TO_VALUE "?" USER_AND_PASSWORD("[%,]")},
    // clang-format on
    {"random", kRandom, "secret|token|password|passwd|credential|key",
     R"((?i)[a-z]++[^\\]{0,48}?(?<![\w+/=-])([A-Za-z0-9+/_-]{32,}+={0,2}))"
     R"((?-i)(?!\.[a-z][a-z0-9]{0,6}(?![\w-])))"},  // not the name of a file
    {"email", kNameBefore, "@",
     R"(@(?!self\.|torch\.|np\.))"  // Those, and a call, follow a matrix product.
     R"((?>(?:[A-Za-z0-9][A-Za-z0-9-]{0,62}\.)+[A-Za-z]{2,24}(?![\w-]))(?!\())"},
    {"user", kWordStart | kAbsolute, "/home/", R"(/home/([\w.-]*\w))"},
    {"user", kAbsolute, "/users/", R"(/Users/(?!Shared\b)([\w.-]*\w))"},
    {"user", kPlain, R"(\users\)", R"(\\(?i:users)\\+(?!Public\b|Default\b)([\w.-]*\w))"},
};
// Values that such a rule describes by themselves, whatever name they were given.
constexpr std::size_t kShapes[] = {1, 2};

// Exceptions are narrow: a literal that could be a secret is redacted.
enum class Seen {
  kValue,     // the pattern matches the whole value
  kUnquoted,  // it matches from the start of a value without quotes, to its end or further
  kNamed,     // likewise, but from the word that the rule begins with
};
struct Harmless {
  std::string_view kinds;
  Seen seen;
  std::string_view pattern;
};
#define IDENTIFIER R"([A-Za-z_]{1,40}+\d{0,3}+[A-Za-z_]{0,40}+)"
#define MEMBERS R"((?:\??\.)" IDENTIFIER ")"
#define SECRET_WORD "(?:key|token|secret|password)"
#define CLOSING R"([`.)}!]*+)"
constexpr Harmless kHarmless[] = {
    // ..., sk-xxxx, your-key-here, REDACTED
    {"env password authorization url-password api-key", Seen::kValue,
     R"((?i)(?:(?:(?:sk|pk|ant|proj|live|test|gh[pousr]|hf|glpat|xox[bp])[-_]){0,3})"
     R"((?:\.{3,}|…|x{3,}|your[-_ ](?:[a-z]{1,12}[-_ ]){0,3})" SECRET_WORD "(?:[-_ ]here)?)"
     "|(?:[a-z]{1,12}[-_ ]){0,2}" SECRET_WORD R"([-_ ](?:goes[-_ ])?here|\[?redacted\]?)"
     "|placeholder|token|api[-_]?key)" CLOSING},
    {"cookie", Seen::kValue, R"([\w-]+=(?:\$\{[\w.]+\}|\$[A-Z_]+|<[\w-]+>|\.{3})`?)"},
    // What stands between two strings: "password=" + password + "\n"
    {"env", Seen::kValue,
     R"((?: \+ |, ))" IDENTIFIER MEMBERS R"(*(?:\([\w.]*\))?(?: \+ |, )|\+[A-Za-z_.]+\+)"},
    // The version of a package: "jsonwebtoken": "^9.0.2"
    {"env", Seen::kValue,
     R"((?:[\^~]|[<>=]=?)?\d{1,4}\.\d{1,4}\.(?:\d{1,4}|x)(?:-[a-z]{1,8}[.\d]{0,5})?)"},
    {"user", Seen::kValue, "user|username"},
    // env.CLIENT_SECRET
    {"env authorization", Seen::kUnquoted,
     "(?:process|import|os|env|self|this|config|cfg|settings|options|opts|args|params|props|req"
     "|request|ctx|secrets|var)" MEMBERS "+" CLOSING},
    // A variable in a list of fields or arguments: auth0ClientSecret,
    {"env authorization", Seen::kUnquoted,
     "(?i)" IDENTIFIER MEMBERS "*+(?<=key|token|secret|password|header)[,)]"},
    // headers.get("Authorization"), base64(user:token)
    {"env authorization", Seen::kUnquoted,
     "(?:" IDENTIFIER MEMBERS R"(+|[a-z_][A-Za-z_]*+(?:(?:32|64|256)[A-Za-z_]*+)?))"
     R"([(\[](?:)" QUOTE R"(|[A-Za-z_:., ]*+[)\]])" CLOSING R"((?![^\s"'\\,;])))"},
    // The key of a table or a store: FILTERS_KEY = "viewer_filters_v1"
    {"env", Seen::kNamed,
     "(?i)(?<=storage|cache|filter|filters|sort|primary|foreign|partition|state|settings|prefs"
     R"(|preferences|theme|history|query|context|metadata)_key[\\"' :=]++)"
     R"((?-i)[a-z]{1,16}+(?:[-_.:/](?:[a-z]{1,16}+(?!\d)|v\d{1,2}))++)"},
    // What follows an option in a help text or a sentence, and a port that a container publishes
    {"password", Seen::kValue,
     R"((?:[A-Z_]*(?:PASSWORD|PASSWD|SECRET|TOKEN|KEY)|PASS|PWD|TEXT|STRING|VALUE)"
     R"(|\[.*|[\d.]+(?::\d+)+)"
     "|--[a-z-]+|pass|password|string|value|(?:option|flag|arg|argument|parameter|switch)s?|and|"
     "the|for|"
     "with|without|when"
     "|was|are|not|but|can|may|must|will|via|from|that|which|instead|requires|stdin)[.,:]?"},
    // Paths: with a word or a date among their parts, and with no part that looks like a key
    {"env password", Seen::kValue, R"((?:\.{1,2}|~)/[\w./-]+|/?(?:[\w.-]+/)+[\w.-]+\.[a-z]{2,5})"},
    {"random", Seen::kValue, "/(?:Users|home|tmp|var|usr|opt|private)/.*"},
    {"random", Seen::kValue,
     R"((?!.*(?<![A-Za-z\d])(?=[a-z\d]*[A-Z])(?=[A-Z\d]*[a-z]))"
     R"((?=(?:[A-Za-z]*\d+[A-Za-z]){2})[A-Za-z\d]{16}))"
     R"((?=.*\d{4}-\d\d-\d\d|(?=.*/)(?:.*/)?(?:[a-z]{3,}|[A-Z][a-z]{3,})(?:[/_-]|$))[\w/-]+)"},
    // Nobody's address, and names of files: tool@nightly.rb, icon@2x.png
    {"email", Seen::kValue,
     R"((?i).*@(?:example\.com|\d+\.\d+\.\d+\b.*)"
     R"(|[\w-]+(?:\.\d+)*\.(?:rb|go|[jt]sx?|json|ya?ml|toml|txt|lock|css)"
     "|html|png|jpe?g|gif|svg|webp|tgz|patch|service))"},
};

// Where else the name of a home folder stands, at the %: in the names of Claude Code's project
// folders, in the output of `ls -l`, and in relative paths. Anywhere else it may be an ordinary
// word.
constexpr std::string_view kNamePlaces[] = {"-Users-%-",  "-home-%-",  " % % ",   " % staff ",
                                            " %  staff ", "/Users/%/", "/home/%/"};

constexpr std::string_view kMore = "custom";
constexpr std::size_t kAloneMin = 8;  // shorter values are words that stand elsewhere too
constexpr std::size_t kEmailNameMax = 64;
constexpr std::size_t kRandomMin = 32;  // as in the rule `random`
constexpr std::size_t kRandomGap = 48;  // likewise
constexpr std::size_t kShapeMin = 16;   // no value of kShapes is shorter

bool is_alnum(char c) {
  return (c >= '0' && c <= '9') || (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z');
}

// Whether the character at `at` may be the letter of an escape.
bool in_escape(std::string_view text, std::size_t at) {
  return at > 0 && text[at - 1] == '\\' && at < text.size() &&
         std::string_view("bfnrtu").find(text[at]) != std::string_view::npos;
}

// No letter or digit stands before `at`, but for that of an escape.
bool starts_word(std::string_view text, std::size_t at) {
  if (in_escape(text, at)) {
    return false;
  }
  return at == 0 || !is_alnum(text[at - 1]) || in_escape(text, at - 1) ||
         (at >= 6 && text.substr(at - 6, 2) == "\\u");
}

// Whether the slash at `at` continues a path such as src/Users or ../home. Git's a/ and b/, options
// such as -I, and color codes stand before absolute paths.
bool in_relative_path(std::string_view text, std::size_t at) {
  constexpr std::size_t kLookBack = 200;
  std::size_t begin = at;
  while (begin > 0 && at - begin < kLookBack && !in_escape(text, begin - 1) &&
         (is_alnum(text[begin - 1]) ||
          std::string_view("._-/)]").find(text[begin - 1]) != std::string_view::npos)) {
    --begin;
  }
  const std::string_view start = text.substr(begin, at - begin);
  return start == "." || (start.size() > 1 && start.find_first_of("/-0123456789") != 0);
}

// Where the name of an e-mail address begins whose @ is at `at`.
std::size_t email_begin(std::string_view text, std::size_t at) {
  std::size_t begin = at;
  while (begin > 0 && at - begin < kEmailNameMax &&
         (is_alnum(text[begin - 1]) ||
          std::string_view("._%+-").find(text[begin - 1]) != std::string_view::npos)) {
    --begin;
  }
  if (in_escape(text, begin)) {
    begin += text[begin] == 'u' ? 5 : 1;
  }
  while (begin < at && !is_alnum(text[begin])) {  // such as the + of a diff, before a decorator
    ++begin;
  }
  return std::min(begin, at);
}

// Whether the rule `random` has anything to look at behind a word that begins at `at`. It looks at
// few characters: each that belongs to no value rules out all values that would hold it.
bool has_long_word(std::string_view text, std::size_t at) {
  while (at < text.size() && is_alnum(text[at]) && text[at] > '9') {
    ++at;
  }
  const std::string_view reach = text.substr(at, kRandomGap + kRandomMin);
  const std::size_t end = std::min(reach.find('\\'), reach.size());
  const auto in_value = [](char c) {
    return is_alnum(c) || c == '+' || c == '/' || c == '_' || c == '-';
  };
  for (std::size_t last = kRandomMin - 1; last < end;) {
    std::size_t odd = last;
    while (in_value(reach[odd])) {
      if (odd + kRandomMin == last + 1) {
        return true;
      }
      --odd;
    }
    last = odd + kRandomMin;
  }
  return false;
}

// Whether a long word is rather a drawn secret than a name made of words: bits per character.
bool looks_random(std::string_view value) {
  std::array<int, 256> counts{};
  for (const char c : value) {
    ++counts[static_cast<std::uint8_t>(c)];
  }
  double bits = 0;
  int digits = 0;
  for (std::size_t byte = 0; byte < counts.size(); ++byte) {
    const double share = counts[byte] / static_cast<double>(value.size());
    bits -= share > 0 ? share * std::log2(share) : 0;
    digits += is_alnum(static_cast<char>(byte)) && byte <= '9' ? counts[byte] : 0;
  }
  return digits >= 8 ? bits >= 3.0 : digits > 0 && bits >= 4.3;
}

// Every value of kAloneMin bytes or more has four bytes that begin at a multiple of kPieceStep, so
// a look at few bytes says that a text holds none.
constexpr std::size_t kPieceStep = kAloneMin - 3;
constexpr unsigned kPieceBits = 18;
std::size_t piece_at(std::string_view text, std::size_t at) {
  std::uint32_t piece = 0;
  std::memcpy(&piece, text.data() + at, sizeof piece);
  return (piece * 2654435761U) >> (32 - kPieceBits);
}

// The start of an API key that names its provider, such as "ghp_".
std::string_view provider_prefix(std::string_view key) {
  for (const std::string& word : split(kRedactionRules[kShapes[0]].words, '|')) {
    if (plain_name(key.substr(0, word.size())) == plain_name(word)) {
      return key.substr(0, word.size());
    }
  }
  return {};
}

}  // namespace

// A text while marks take the place of some of its spans.
class Redactor::Marked {
 public:
  explicit Marked(std::string& text) : text_(text) {}
  std::size_t end() const { return copied_; }  // of the last span; the next one begins behind it
  void put(std::string_view mark, Match span) {
    out_.reserve(text_.size());
    out_.append(text_, copied_, span.begin - copied_);
    out_ += mark;
    copied_ = span.end;
  }
  void finish() {
    if (copied_ > 0) {
      out_.append(text_, copied_);
      text_ = std::move(out_);
    }
  }

 private:
  std::string& text_;
  std::string out_;
  std::size_t copied_ = 0;
};

SecretRules::SecretRules() {
  std::vector<std::string_view> words;
  for (std::size_t i = 0; i < std::size(kRedactionRules); ++i) {
    Result<Pattern> pattern = Pattern::compile(kRedactionRules[i].pattern, Pattern::At::kHere);
    YETO_CHECK(pattern.has_value(), "a rule about secrets is no pattern");
    patterns_.push_back(std::move(*pattern));
    for (std::string_view left = kRedactionRules[i].words; !left.empty();) {
      const std::size_t end = std::min(left.find('|'), left.size());
      words.push_back(left.substr(0, end));
      word_rules_.push_back(i);
      left.remove_prefix(std::min(end + 1, left.size()));
    }
  }
  finder_.emplace(std::move(words));
  for (const Harmless& harmless : kHarmless) {
    const std::string_view end = harmless.seen == Seen::kValue ? ")$" : ")";
    Result<Pattern> pattern = Pattern::compile(
        "(?:" + std::string(harmless.pattern) + std::string(end), Pattern::At::kHere);
    YETO_CHECK(pattern.has_value(), "an exception to the rules about secrets is no pattern");
    harmless_.push_back(std::move(*pattern));
  }
}

bool SecretRules::is_harmless(std::string_view kind, std::string_view text, std::size_t word,
                              Match span, MatchSpace& space) const {
  const bool quoted =
      span.begin > 0 && (text[span.begin - 1] == '"' || text[span.begin - 1] == '\'');
  for (std::size_t i = 0; i < std::size(kHarmless); ++i) {
    const Seen seen = kHarmless[i].seen;
    if (kHarmless[i].kinds.find(kind) == std::string_view::npos ||
        (seen == Seen::kUnquoted && quoted)) {
      continue;
    }
    const std::optional<Match> match =
        harmless_[i].find(seen == Seen::kValue ? text.substr(0, span.end) : text,
                          seen == Seen::kNamed ? word : span.begin, space);
    if (match && match->end >= span.end) {
      return true;
    }
  }
  return false;
}

Result<std::shared_ptr<const SecretRules>> SecretRules::make(const std::vector<std::string>& more) {
  std::shared_ptr<SecretRules> out(new SecretRules());
  for (const std::string& text : more) {
    YETO_ASSIGN(Pattern pattern, Pattern::compile(text, Pattern::At::kAnywhere));
    out->more_.push_back(std::move(pattern));
  }
  return out;
}

void Redactor::redact(std::string& text) {
  if (!rules_->more_.empty()) {
    redact_more(text);
  }
  Marked marked(text);
  redact_from(text, {}, marked);
  marked.finish();
}

void Redactor::redact_from(std::string_view text, WordFinder::Place from, Marked& marked) {
  while (const std::optional<WordFinder::Place> word = rules_->finder_->next(text, from)) {
    from = {word->at, word->word + 1};
    if (const std::optional<Finding> found = find(text, *word, marked.end())) {
      const Match span = found->span;
      if (word->at < span.begin) {  // the arguments before a password may hold other secrets
        redact_from(text.substr(0, span.begin), *word, marked);
      }
      marked.put(mark(found->kind, text.substr(span.begin, span.end - span.begin)), span);
      from = {span.end, 0};
    }
  }
}

// What the word's rule finds there, if it lies behind `from`.
std::optional<Redactor::Finding> Redactor::find(std::string_view text, WordFinder::Place word,
                                                std::size_t from) {
  const std::size_t index = rules_->word_rules_[word.word];
  const SecretRule& rule = kRedactionRules[index];
  if (((rule.flags & kWordStart) != 0 && !starts_word(text, word.at)) ||
      ((rule.flags & kAbsolute) != 0 && in_relative_path(text, word.at)) ||
      ((rule.flags & kRandom) != 0 && !has_long_word(text, word.at))) {
    return std::nullopt;
  }
  std::optional<Match> span = rules_->patterns_[index].find(text, word.at, space_);
  if (span && (rule.flags & kNameBefore) != 0) {
    span->begin = std::max(email_begin(text, word.at), from);
    const std::string_view name = text.substr(span->begin, word.at - span->begin);
    // git@host:path and noreply@host name no person.
    span = name.empty() || name == "git" || name == "noreply" ? std::nullopt : span;
  }
  if (!span || span->empty() || rules_->is_harmless(rule.kind, text, word.at, *span, space_)) {
    return std::nullopt;
  }
  const std::size_t size = span->end - span->begin;
  if ((rule.flags & kRandom) != 0 && !looks_random(text.substr(span->begin, size))) {
    return std::nullopt;
  }
  std::string_view kind = rule.kind;
  for (std::size_t i = 0; i < std::size(kShapes) && size >= kShapeMin; ++i) {
    const std::optional<Match> exact =
        rules_->patterns_[kShapes[i]].find(text, span->begin, space_);
    kind = exact && exact->end >= span->end ? kRedactionRules[kShapes[i]].kind : kind;
  }
  return Finding{kind, *span};
}

// The user's patterns are written for plain text.
void Redactor::redact_more(std::string& text) {
  std::string plain = plain_text(text);
  bool changed = false;
  for (const Pattern& pattern : rules_->more_) {
    for (std::size_t at = 0; at <= plain.size();) {
      const std::optional<Match> span = pattern.find(plain, at, space_);
      if (!span) {
        break;
      }
      if (span->empty()) {
        at = span->end + 1;
        continue;
      }
      const std::string value = plain.substr(span->begin, span->end - span->begin);
      const std::string_view put = mark(kMore, value);
      plain.replace(span->begin, value.size(), put);
      at = span->begin + put.size();
      changed = true;
    }
  }
  if (changed) {
    text = canonical_text(plain);
  }
}

void Redactor::learn_known() {
  std::vector<std::string_view> values;  // longer ones first
  known_marks_.clear();
  known_pieces_.assign(std::size_t{1} << kPieceBits, false);
  for (const auto& entry : marks_) {
    if (entry.second.alone) {
      values.push_back(entry.first);
      known_marks_.push_back(&entry);
      for (std::size_t at = 0; at < kPieceStep; ++at) {
        known_pieces_[piece_at(entry.first, at)] = true;
      }
    }
  }
  known_.emplace(std::move(values));
}

bool Redactor::may_hold_known(std::string_view text) const {
  for (std::size_t at = 0; at + sizeof(std::uint32_t) <= text.size(); at += kPieceStep) {
    if (known_pieces_[piece_at(text, at)]) {
      return true;
    }
  }
  return false;
}

void Redactor::redact_known(std::string& text) {
  if (!known_) {
    learn_known();
  }
  if (known_marks_.empty() || !may_hold_known(text)) {
    return;
  }
  Marked marked(text);
  WordFinder::Place from;
  while (const std::optional<WordFinder::Place> found = known_->next(text, from)) {
    const auto& [value, mark] = *known_marks_[found->word];
    from = {found->at, found->word + 1};
    if (text.compare(found->at, value.size(), value) == 0 && !in_escape(text, found->at)) {
      from = {found->at + value.size(), 0};
      marked.put(mark.text, {found->at, from.at});
      ++*mark.count;
    }
  }
  marked.finish();
}

std::string_view Redactor::mark(std::string_view kind, std::string_view value) {
  if (const auto own = custom_stand_ins_.find(value); own != custom_stand_ins_.end()) {
    return *own;
  }
  auto found = marks_.find(value);
  if (found == marks_.end()) {
    // Names and addresses are found by their own rules; a plain word stands elsewhere with reason.
    const bool alone = kind != "email" && kind != "user" && value.size() >= kAloneMin &&
                       value.find_first_of("0123456789") != std::string_view::npos;
    const std::string_view prefix = kind == "api-key" ? provider_prefix(value) : "";
    Mark made{stand_ins_.make(kind, value, prefix), &counts_[std::string(kind)], alone};
    found = marks_.emplace(value, std::move(made)).first;
    if (kind == "user") {
      learn_name(value, found->second.text);
    } else if (kind == kMore) {
      custom_stand_ins_.insert(found->second.text);
    }
    known_.reset();
  }
  ++*found->second.count;
  return found->second.text;
}

void Redactor::learn_name(std::string_view name, std::string_view stand_in) {
  const auto filled = [](std::string_view place, std::string_view with) {
    std::string out;
    for (const char& c : place) {
      out += c == '%' ? with : std::string_view(&c, 1);
    }
    return out;
  };
  for (const std::string_view place : kNamePlaces) {
    if (std::string value = filled(place, name); value.size() >= kAloneMin) {
      marks_.emplace(std::move(value), Mark{filled(place, stand_in), &counts_["user"], true});
    }
  }
}

}  // namespace yeto::data
