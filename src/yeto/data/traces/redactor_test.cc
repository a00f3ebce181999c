// SPDX-License-Identifier: Apache-2.0
// Goal: no secret passes, and ordinary text does. Method: made-up values of every kind, in plain
// text and in strings within strings; texts of programs that look like secrets.
#include "yeto/data/traces/redactor.h"
#include "yeto/base/sanitizers_testing.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {
namespace {

std::string drawn(std::size_t size, std::uint64_t seed = 7) {
  constexpr std::string_view kLetters =
      "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
  Rng rng(seed + size);
  std::string out = "7";
  while (out.size() < size) {
    out += kLetters[rng.below(kLetters.size())];
  }
  return out;
}

std::string upper(std::string text) {
  std::transform(text.begin(), text.end(), text.begin(),
                 [](char c) { return c >= 'a' && c <= 'z' ? static_cast<char>(c - 32) : c; });
  return text;
}

// Nothing like a real key stands in this file: they are put together here.
struct Secret {
  std::string kind;
  std::string before;
  std::string value;
  std::string after = "";
};

std::vector<Secret> secrets() {
  const std::string body = drawn(64) + "\n" + drawn(64, 8) + "\n";
  const std::string dashes = "-----";
  std::vector<Secret> out = {
      {"private-key", "",
       dashes + "BEGIN RSA PRIVATE KEY" + dashes + "\n" + body + dashes + "END RSA PRIVATE KEY" +
           dashes},
      {"private-key", "cut short: ", dashes + "BEGIN PRIVATE KEY" + dashes + "\n" + body, "# end"},
      {"jwt", "id ", "eyJ" + drawn(20) + ".eyJ" + drawn(40) + "." + drawn(43)},
      {"authorization", "Authorization: Bearer ", drawn(24)},
      {"authorization", "-H 'authorization: Basic ", drawn(12) + "==", "' https://x.org"},
      {"authorization", R"({"Authorization": "Token )", drawn(30), "\"}"},
      {"cookie", "Cookie: ", "sid=" + drawn(12) + "; theme=dark"},
      {"cookie", "Set-Cookie: ", "session=" + drawn(30) + "; Path=/; HttpOnly"},
      {"url-password", "postgres://app:", "s3cr+t!", "@db.internal:5432/app"},
      {"env", "DB_PASSWORD=", "hunter2"},
      {"env", "export MYSQL_PWD=", "correcthorse"},
      {"env", "password: ", "hunter2x"},
      {"env", R"({"password": ")", "hunter", "\"}"},
      {"env", "client_secret = '", drawn(20), "'"},
      {"env", "STRIPE_KEY=", drawn(20)},
      {"env", "https://x.org/?access_token=", drawn(20), "&page=2"},
      {"env", "X-Api-Key: ", drawn(16)},
      {"env", "APP_SECRET=", "swordfish"},
      {"env", "export GH_TOKEN='", "open sesame", "'"},
      // Literals that resemble code or placeholders.
      {"env", "DB_PASSWORD=", "my.secret.password"},
      {"env", "DB_PASSWORD=", "your-dog-rex"},
      {"env", "DB_PASSWORD=", "xxx4711"},
      {"env", "DB_PASSWORD=", "changeme"},
      {"env", "password = '", "env.Winter24", "'"},
      {"env", "password: ", "hunter2", "(old)"},
      {"env", "password: ", "config.x7!kq"},
      {"env", "client_secret: ", drawn(20), ","},
      {"env", "SECRET_KEY = '", "my_dev_secret_v1", "'"},
      {"env", "CACHE_KEY = '", drawn(20), "'"},
      {"authorization", "Authorization: ", drawn(20) + "." + drawn(20)},
      {"email", "", "jo@example.com.au"},
      {"email", "", "jo@corp.rs"},
      {"email", "", "jo@corp.io.json"},
      {"random", "the key was /", drawn(40)},
      {"random", "the key was ", drawn(40)},
      {"random", "the key was ", drawn(13) + "/" + drawn(7) + "/" + drawn(18)},
      {"random", "token for ", "hooks/a1B2c3" + drawn(30)},
      {"random", "secret (hex) ", "9f86d081884c7d659a2feaa0c55ad015"},
      // A name and its value in two fields.
      {"env", "- name: DB_PASSWORD\n  value: ", "hunter"},
      {"env", "- name: API_TOKEN\r\n  value: \"", "open sesame", "\""},
      {"env", R"({"name": "DB_PASSWORD", "value": ")", "hunter", "\"}"},
      {"env", "{ name: 'SECRET_KEY', value: '", "hunter", "' }"},
      {"env", "ParameterKey=DbPassword,ParameterValue=", "hunter"},
      {"env", "aws ssm put-parameter --name /db/password --value ", "hunter"},
      // Commands.
      {"password", "curl -sSu deploy:", "hunter", " https://ci.test"},
      {"password", "curl -H 'Accept: a; b' \\\n  -d \"{\\\"a\\\": 1}\" --user 'bo:", "a b&c",
       "' x"},
      {"password", "cd db && /usr/bin/mysqldump -e \"use a; b\" -h $(cat host) -p", "hunter",
       "|wc"},
      {"password", "docker exec db mysql -uroot -p'", "a b;c", "' shop"},
      {"password", "curl -u bo:'", "a b&c", "' x"},
      {"password", "sshpass -p", "hunter", " ssh -p 2222 box"},
      {"password", "wget --http-password ", "hunter", " x"},
      {"password", "tool --pass=", "hunter"},
      {"password", "openssl rsa -passin pass:", "hunter"},
      {"password", "echo '", "a b c", "' | sudo -S ls"},
      {"password", "echo ", "hunter", " | docker login -u bo --password-stdin"},
      {"password", "echo \"bo:", "hunter", "\" | sudo chpasswd"},
      {"password", "htpasswd -bc users bo ", "hunter"},
      {"password", "htpasswd -nb bo ", "hunter"},
      {"password", "aws configure set aws_secret_access_key ", "hunter"},
      {"password", "machine ci.test login bo password ", "hunter"},
      {"password", "CREATE USER bo IDENTIFIED BY '", "hunter", "';"},
      {"password", "alter role bo with password '", "hunter", "';"},
      {"email", "ask ", "jo.doe+test@mail.example.org", " about it"},
      {"user", "/home/", "nora", "/project"},
      {"user", "cd /Users/", "bob", "/src"},
      {"user", "/mnt/c/Users/", "bob", "/src"},
      {"user", "--- a/Users/", "bob", "/src"},
      {"user", "\x1b[0m/Users/", "bob", "/src"},
      {"user", "[file](/home/", "nora", "/a.py)"},
      {"user", R"(C:\Users\)", "tina", R"(\AppData)"},
  };
  const std::vector<std::pair<std::string, std::size_t>> keys = {
      {"sk-", 48},         {"sk-proj-", 60}, {"sk-ant-api03-", 60}, {"ghp_", 36},   {"gho_", 36},
      {"github_pat_", 40}, {"glpat-", 20},   {"xoxb-", 30},         {"AIza", 35},   {"hf_", 34},
      {"sk_live_", 24},    {"npm_", 36},     {"gsk_", 40},          {"xai-", 40},   {"nvapi-", 40},
      {"r8_", 37},         {"ntn_", 40},     {"hvs.", 24},          {"tskey-", 30}, {"pypi-", 60}};
  for (const auto& [begin, size] : keys) {
    out.push_back({"api-key", "use ", begin + drawn(size)});
  }
  out.push_back({"api-key", "", "AK" + std::string("IA") + upper(drawn(16))});
  out.push_back({"api-key", "OPENAI_API_KEY=", "sk-" + drawn(40)});
  return out;
}

Redactor redactor(const std::vector<std::string>& more = {}, std::uint64_t seed = 1) {
  static const std::shared_ptr<const SecretRules> built_in = SecretRules::make({}).value();
  return Redactor(more.empty() ? built_in : SecretRules::make(more).value(), seed);
}

std::string redacted(const std::string& plain, Redactor& by) {
  std::string text = canonical_text(plain);
  by.redact(text);
  by.redact_known(text);
  JsonTree tree;
  const std::string quoted = "\"" + text + "\"";
  EXPECT_FALSE(tree.parse(quoted)) << text;
  EXPECT_EQ(tree.root().text(), text) << "not canonical";
  return plain_text(text);
}

bool matches(std::string_view pattern, std::string_view text) {
  MatchSpace space;
  return Pattern::compile(strf("(?:{})$", pattern), Pattern::At::kHere)
      ->find(text, 0, space)
      .has_value();
}

std::string replaced(std::string_view text, char mark, std::string_view with) {
  std::string out;
  for (const char& c : text) {
    out += c == mark ? with : std::string_view(&c, 1);
  }
  return out;
}

TEST(Redactor, SecretsOfEveryKindAreHidden) {
  for (const Secret& secret : secrets()) {
    for (int depth = 0; depth < 3; ++depth) {
      std::string text = "first\n" + secret.before + secret.value + secret.after + "\nlast";
      std::string value = secret.value;
      for (int i = 0; i < depth; ++i) {
        text = R"({"output":")" + canonical_text(text) + "\"}";
        value = canonical_text(value);
      }
      Redactor by = redactor();
      const std::string out = redacted(text, by);
      EXPECT_EQ(out.find(value), std::string::npos) << out;
      EXPECT_EQ(out.find("redacted"), std::string::npos) << out;
      EXPECT_NE(out.find("last"), std::string::npos) << out;
      EXPECT_EQ(by.counts().count(secret.kind), 1U) << out;
      EXPECT_FALSE(by.gave_up());
      // What holds it is JSON as before.
      JsonTree tree;
      EXPECT_TRUE(depth == 0 || !tree.parse(out)) << out;
    }
  }
}

TEST(Redactor, PasswordsAreHiddenInCommandLinesAndArgumentLists) {
  for (const std::string command : {
           "curl -u deploy:% https://ci.test",
           "curl https://ci.test -U bo:% --user al:%",
           "mysql -u root -p% shop",
           "mariadb-dump shop -p%",
           "7z x a.7z -p%",
           "sshpass -p % ssh -p 2222 box",
           "docker login --password % ci.test",
           "docker login -u bo -p %",
           "az login -u bo -p %",
           "mongosh -u bo -p % shop",
           "sqlcmd -S db -U sa -P %",
           "unzip -P % a.zip",
           "redis-cli -h db -a % ping",
           "redis-server --requirepass %",
           "ldapsearch -x -w %",
           "openssl enc -d -k %",
           "keytool -list -storepass %",
           "ssh-keygen -t rsa -N %",
           "http -a bo:% ci.test",
           "lftp -u bo,% ci.test",
           "mysqladmin -u root -p% password %",
           "vercel deploy --token %",
       }) {
    const std::string list = "[\"" + replaced(command, ' ', "\",\"") + "\"]";
    const std::string script = "await tools.exec_command({cmd: \"" + command + "\"});";
    for (const std::string& form :
         {command, "ls\n" + command + "; ls", list,
          "run(['" + replaced(command, ' ', "', '") + "'])",
          "[\n  \"" + replaced(command, ' ', "\",\n  \"") + "\"\n]", script,
          R"({"input":")" + canonical_text(script) + "\"}", canonical_text(list)}) {
      Redactor by = redactor();
      const std::string out = redacted(replaced(form, '%', "hunter2"), by);
      EXPECT_TRUE(matches("\\Q" + replaced(form, '%', "\\E\\w{12}\\Q") + "\\E", out)) << out;
    }
  }
}

TEST(Redactor, SecretsBeforeAPasswordAreHiddenToo) {
  Redactor by = redactor();
  redacted("curl -T /Users/nora/a -H 'X-Api-Key: " + drawn(16) + "' -u bo:hunter", by);
  EXPECT_EQ(by.counts(), (Counts{{"env", 1}, {"password", 1}, {"user", 1}}));
}

TEST(Redactor, OrdinaryTextStays) {
  for (const std::string text : {
           "a task-management-system-for-everybody-2024 and risk-assessment-of-the-year-2025",
           "max_tokens=4096, total_tokens: 123456, \"completion_tokens\": 512",
           "tokenizer=\"bert-base-uncased\" tokenizer_config.json",
           "token = next(tokens)",
           "api_key=os.environ[\"API_KEY\"]",
           "password=$DB_PASSWORD and password=<your password>",
           "def login(user: str, password: str) -> Token:",
           "commit 3f786850e387550fdab836ed7e6dc881de23001b",
           "git clone git@github.com:org/repo.git",
           "https://api.example.org/users/42/home/page",
           "react@18.2.0 @decorator\n@pytest.fixture",
           "cookie: see below; Authorization: required",
           "USE_TOKEN=true SKIP_SECRET=no MAX_TOKENS=4096 TOKEN=17 SORT_KEY=name",
           "test_the_token_is_refreshed_when_the_old_one_has_expired_or_was_revoked",
           "Co-Authored-By: Bot <noreply@example.org>",
           "42 tests_passed=42",
           "-----BEGIN CERTIFICATE-----",
       }) {
    Redactor by = redactor();
    EXPECT_EQ(redacted(text, by), text);
  }
}

TEST(Redactor, CodeAndPlaceholdersStay) {
  for (const std::string plain : {
           R"(Authorization: req.raw.headers.get("Authorization") ?? "")",
           "Authorization: authorizationHeader,",
           "`Authorization: Basic base64(name:key)`.",
           "Authorization: Bearer YOUR_ACCESS_TOKEN",
           "client_secret: env.OAUTH2_SECRET,",
           "apiKey: process.env.S3_API_KEY!",
           "client_secret: oauth2ClientSecret,",
           R"(send("password=" + pw + "\n"))",
           R"(send("password="+user.Password+"\n"))",
           R"(const STORAGE_KEY = "notes_app_drafts_v2";)",
           "export DEPLOY_TOKEN=...",
           "prints `password=...` and stops",
           "SOME_API_KEY=your-key-here",
           "SOME_API_KEY='sk-ant-...'",
           "GH_TOKEN=ghp_xxxxxxxxxxxxxxxxxxxxxxxx",
           "DB_PASSWORD=REDACTED",
           "Cookie: sid=${id}",
           "mail jo@example.com",
           "Formula/tool@beta.rb and icon@2x.png",
           "+@pytest.fixture\n-@pytest.mark.slow\n+@app.route(\"/\")",
           "q@k.mT.softmax(-1) + x@self.weight",
           R"("jsonwebtoken": "^9.0.2", "gtoken": "7.1.0-beta.2")",
           "/Users/username/project",
           "no key at /var/cache/lint/9f86d081884c7d659a2feaa0c55ad015",
           // Relative paths.
           "jq .token_usage .tool/results/2026-06-18T09-41-22-113Z/index.jsonl",
           "grep token runs/9f86d081884c7d659a2feaa0c55ad015/out",
           "grep token 9f86d081884c7d659a2feaa0c55ad015.log",
           "rg api_key build-2026-06-18T09-41-22-113Z-nightly",
           "cat patches/@scope%2Fpkg@1.0.0-beta.4.patch",
           "TOKEN_FILE=./run/token1 KEY_PATH=x SSL_KEY=certs/dev1.pem",
           "src/Users/List.tsx ./home/page.tsx ../home/Header app/(main)/home/page",
           // Options that are no passwords.
           "mkdir -p build/out && ssh -p 2222 box && cp -pr one two",
           "docker run --name mysql -p3306:3306 -u 1000:1000 mysql",
           "docker run -d --name mongo -p 27017:27017 mongo",
           "docker login ci.test && docker run -p 8080 app",
           "mysql -u root -p shop; mysql -P3306 -p$PASS; tar -pxzf a.tgz",
           R"(run("mysql -u root"); run("tar -pxzf a.tgz"))",
           R"([["mysql", "shop"], ["tar", "-pxzf"], ["ssh", "-p", "2222"]])",
           "find /var/lib/mysql -print; find . -name mysql -prune",
           "sshpass -e ssh -p 2222 box",
           "curl -u \"$USER:$PASS\" https://ci.test; curl -u bo https://ci.test",
           "curl https://ci.test | docker exec -u root:root app sh",
           "login --password-stdin ci.test --password-file pw.txt --no-password host",
           "pass --password PASSWORD, or use the --password option with --token instead",
           "  --password string   the password\n  --password <value>",
           R"(for name in ["--password", "--proxy"]:)",
           R"(exec({cmd: "mysql -u root -p", workdir: "/srv"}); run("curl -u bo:"+pw+" x"))",
           "docker build --secret id=npm1,src=.npmrc --bypass checks .",
           "echo $PASS | sudo -S ls; echo hello | sudo tee a",
           "- name: DB_PASSWORD\n  valueFrom:\n- name: PASSWORD_FILE\n  value: here",
           "{name: 'password', value: form.password}",
       }) {
    for (const std::string& text : {plain, R"({"input":")" + canonical_text(plain) + "\"}"}) {
      Redactor by = redactor();
      EXPECT_EQ(redacted(text, by), text);
    }
  }
}

TEST(Redactor, StandInsLookLikeWhatTheyReplace) {
  const std::string dashes = "-----";
  const std::vector<std::pair<std::string, std::string>> cases = {
      {"cd /home/nora.", R"(cd /home/[a-z]+\.)"},
      {"jo.doe@corp.io", R"([a-z]+@example\.(?:com|net|org))"},
      {"ghp_" + drawn(36), R"(ghp_\w{36})"},
      {"AK" + std::string("IA") + upper(drawn(16)), "AKIA[A-Z0-9]{16}"},
      {"eyJ" + drawn(20) + "." + drawn(9) + "." + drawn(9), R"(eyJ\w+\.eyJ\w+\.\w+)"},
      {"Cookie: sid=" + drawn(12), R"(Cookie: session=\w+)"},
      {"DB_PASSWORD=hunter2", R"(DB_PASSWORD=\w{12})"},
      {"password: 20240131", R"(password: \d{6})"},
      {dashes + "BEGIN EC PRIVATE KEY" + dashes + "\n" + drawn(30),
       R"(-{5}BEGIN EC PRIVATE KEY-{5}\n\w{64}\n-{5}END EC PRIVATE KEY-{5})"},
  };
  for (const auto& [text, pattern] : cases) {
    Redactor by = redactor();
    const std::string out = redacted(text, by);
    EXPECT_TRUE(matches(pattern, out)) << out;
    EXPECT_NE(out, text);
  }
}

TEST(Redactor, StandInsDependOnTheSeedAndNotOnTheSecret) {
  std::set<std::string> outputs;
  for (std::uint64_t seed = 0; seed < 20; ++seed) {
    Redactor one = redactor({}, seed);
    Redactor other = redactor({}, seed);
    const std::string out = redacted("/home/zed DB_PASSWORD=hunter2 a@x.org", one);
    EXPECT_EQ(out, redacted("/home/quentin DB_PASSWORD=Tr0ub4dor-and-3 bob@y.net", other));
    outputs.insert(out);
  }
  EXPECT_EQ(outputs.size(), 20U);
}

TEST(Redactor, OnlyEqualValuesGetEqualStandIns) {
  Redactor by = redactor();
  const std::vector<std::string> words = split(redacted("a@x.org b@x.org a@x.org", by), ' ');
  EXPECT_EQ(words[0], words[2]);
  EXPECT_NE(words[0], words[1]);
  EXPECT_EQ(redacted("b@x.org", by), words[1]);
  EXPECT_EQ(by.counts().at("email"), 4U);
  std::set<std::string> homes;
  for (int i = 0; i < 2000; ++i) {  // more than there are names
    std::string home = strf("/home/u{}", i);
    by.redact(home);
    homes.insert(home);
  }
  EXPECT_EQ(homes.size(), 2000U);
}

TEST(Redactor, AUserNameIsReplacedInProjectFoldersAndListings) {
  Redactor by = redactor();
  const std::string name = redacted("/Users/mark", by).substr(7);
  EXPECT_EQ(redacted("-Users-mark-app, 1 mark  staff 9, 1 mark mark 9, a mark here", by),
            strf("-Users-{0}-app, 1 {0}  staff 9, 1 {0} {0} 9, a mark here", name));
}

TEST(Redactor, ASecretIsHiddenWhereItStandsAlone) {
  Redactor by = redactor();
  std::string early = "it printed Tr0ub4dor\\nTr0ub4dor&3";
  std::string late = "DB_PASSWORD=Tr0ub4dor";
  by.redact(early);
  by.redact(late);
  by.redact_known(early);
  EXPECT_EQ(early, strf("it printed {0}\\n{0}&3", late.substr(12)));
  EXPECT_EQ(late.find("Tr0ub4dor"), std::string::npos);
}

TEST(Redactor, PatternsOfTheUserAreForPlainText) {
  Redactor by = redactor({R"x(ticket "(\d+)")x", R"(^ACME\w*$)", "globex"});
  EXPECT_TRUE(
      matches(R"(see ticket "\d{6}" of\tACME)", redacted("see ticket \"4711\" of\tACME", by)));
  EXPECT_TRUE(matches("[A-Z][a-z]{6}", redacted("ACMEcorp", by)));
  EXPECT_EQ(redacted("/home/globex", by), "/home/" + redacted("globex", by));
  const auto wrong = SecretRules::make({"a", "(b"});
  ASSERT_FALSE(wrong);
  EXPECT_EQ(wrong.error().code, ErrorCode::kConfig);
  EXPECT_NE(wrong.error().what.find("(b"), std::string::npos);
}

TEST(Redactor, APatternWithoutEndIsNoticed) {
  Redactor by = redactor({"(x+x+)+y"});
  std::string text = std::string(4000, 'x') + "!y";
  by.redact(text);
  EXPECT_TRUE(by.gave_up());
}

TEST(WordFinder, FindsWhatASlowSearchFinds) {
  std::vector<std::string_view> words = {"ab", "b", "bcab", "abab", "c.d", "aaa"};
  std::optional<WordFinder> finder(words);
  Rng rng(11);
  for (int round = 0; round < search_size(2000); ++round) {
    if (round == search_size(1000)) {  // so many that some share a place in its tables
      words.insert(words.end(), 150, "cab");
      words.push_back("dx");
      finder.emplace(words);
    }
    std::string text;
    while (text.size() < 40) {
      text += "aAbBcd.x"[rng.below(8)];
    }
    std::string lower = text;
    std::transform(lower.begin(), lower.end(), lower.begin(), [](char c) {
      return c == 'A' ? 'a' : c == 'B' ? 'b' : c;
    });
    std::vector<std::pair<std::size_t, std::size_t>> wanted;
    for (std::size_t at = 0; at < text.size(); ++at) {
      for (std::size_t word = 0; word < std::size(words); ++word) {
        if (lower.substr(at).starts_with(words[word]) && at + 3 <= text.size()) {
          wanted.emplace_back(at, word);
        }
      }
    }
    std::vector<std::pair<std::size_t, std::size_t>> found;
    WordFinder::Place from;
    while (const std::optional<WordFinder::Place> place = finder->next(text, from)) {
      found.emplace_back(place->at, place->word);
      from = {place->at, place->word + 1};
    }
    EXPECT_EQ(found, wanted) << text;
  }
}

}  // namespace
}  // namespace yeto::data
