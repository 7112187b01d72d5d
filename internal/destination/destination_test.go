package destination

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func init() { Register("other", Scheme{Variables: []string{"OTHER_TOKEN"}}) }

func parse(t *testing.T, text string) Destination {
	t.Helper()
	d, err := ParseSource(text)
	assert.OK(t, err)
	return d
}

// variables returns a Getenv for "NAME=VALUE …".
func variables(text string) func(string) string {
	return func(name string) string {
		for entry := range strings.FieldsSeq(text) {
			if value, ok := strings.CutPrefix(entry, name+"="); ok {
				return value
			}
		}
		return ""
	}
}

func TestParse(t *testing.T) {
	const refused = "refused"
	for text, want := range map[string]struct{ destination, source string }{
		"":                       {"", ""},
		"dir/":                   {"dir/", "dir/"},
		"s3://b":                 {"s3://b/", "s3://b/"},
		"s3://b//p//":            {"s3://b/p/", "s3://b/p/"},
		"s3://B/a//../%2F #":     {"s3://B/a//../%2F #/", "s3://B/a//../%2F #/"},
		"s3://tenant:b/p":        {"s3://tenant:b/p/", "s3://tenant:b/p/"},
		"s3://b/me@host":         {"s3://b/me@host/", "s3://b/me@host/"},
		"other://b/p":            {"other://b/p/", "other://b/p/"},
		"s3://":                  {refused, "s3:///"},
		"s3://b/a?b":             {"s3://b/a?b/", "s3://b/a?b/"},
		"s3://b/a?b=c":           {refused, "s3://b/a?b=c/"},
		"s3://host:9000/b":       {refused, "s3://host:9000/b/"},
		"s3:/b":                  {refused, "s3:/b"},
		"S3://b":                 {refused, "S3://b"},
		"gs://b":                 {refused, "gs://b"},
		"s3://me:hunter2@b":      {refused, refused},
		"s3://me:hunter2/x@b":    {refused, refused},
		"other://me:hunter2@b/p": {refused, refused},
	} {
		show := func(d Destination, err error) string {
			if err != nil && !strings.Contains(err.Error(), "hunter2") {
				return refused
			}
			return d.String()
		}
		if d, s := show(Parse(text)), show(ParseSource(text)); d != want.destination || s != want.source {
			t.Errorf("%q is %q as a destination and %q as a source, want %q", text, d, s, want)
		}
	}
}

// FuzzParse checks that each printed form leads back to the same place.
func FuzzParse(f *testing.F) {
	for _, text := range []string{"d", "s3://b", "s3://b//a//b/", "other://t:b/p", "s3://me:x/y@b"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		d, err := Parse(text)
		if err != nil {
			return
		}
		for _, printed := range []string{d.String(), d.Setting()} {
			if again, err := Parse(printed); err != nil || again.String() != d.String() {
				t.Errorf("%q is printed as %q, which is read as %q, %v", text, printed, again, err)
			}
		}
	})
}

// Remedies and --local have once cleaned the prefix, and so named a folder that the server does not write to.
func TestPrintedFolderIsTheOpenedOne(t *testing.T) {
	for _, prefix := range []string{"", "/", "p", "/p/", "a//b", "./a", "a/../b"} {
		d := S3("bucket", prefix).With(Access{S3: S3Settings{Endpoint: "http://127.0.0.1"}})
		o := d.S3Options()
		o.Credentials = StaticKeys("id", "key", "")
		client, err := OpenS3(o) // it sends no request
		assert.OK(t, err)
		assert.Equal(t, d.String(), client.String())
		assert.Equal(t, d.File("x"), client.String()+"x")
	}
}

func TestSub(t *testing.T) {
	assert.Equal(t, S3("b", "a//b").Sub("id").String(), "s3://b/a/b/id/")
	assert.Equal(t, S3("b", "a//b").Sub("").String(), "s3://b/a/b/")
	assert.Equal(t, S3("b", "").Sub("").String(), "s3://b/")
	assert.Equal(t, S3("b", "./").Sub("").String(), "s3://b/")
	assert.Equal(t, Dir("/mnt/").Sub("id").String(), "/mnt/id")
	assert.Equal(t, Destination{}.Sub("id").IsSet(), false)
}

func TestSameName(t *testing.T) {
	t.Chdir("/")
	for _, c := range []struct {
		a, b string
		want bool
	}{
		{"s3://b/p", "s3://b//p/", true},
		{"mnt/b/", "/mnt/b", true},
		{"s3://b/a//b", "s3://b/a/b", false},
		{"s3://b/p", "other://b/p", false},
		{"", "", false},
	} {
		if got := parse(t, c.a).SameName(parse(t, c.b)); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestFlags(t *testing.T) {
	t.Chdir("/")
	a := Access{S3: S3Settings{Endpoint: "host:9000", CredentialsFile: "keys", SSE: "AES256"}}
	const reach = " --backup-s3-endpoint=host:9000 --backup-s3-credentials-file=/keys"
	for _, c := range []struct {
		flags []string
		want  string
	}{
		{Dir("mnt").With(a).WriteFlags(), "--from=/mnt"},
		{Dir("mnt").FileFlags("x"), "--from=/mnt/x"},
		{S3("b", "p").With(a).ReadFlags(), "--from=s3://b/p/" + reach},
		{S3("b", "").With(a).FileFlags("x"), "--from=s3://b/x" + reach},
		{S3("b", "p").With(a).WriteFlags(), "--from=s3://b/p/" + reach + " --backup-s3-sse=AES256"},
		{parse(t, "other://b/p").With(a).WriteFlags(), "--from=other://b/p/"},
		{S3Settings{Endpoint: "https://me:hunter2@host"}.Flags(), "--backup-s3-endpoint=URL"},
		{S3Settings{Endpoint: "https://host?token=hunter2"}.Flags(), "--backup-s3-endpoint=https://host"},
	} {
		assert.Equal(t, strings.Join(c.flags, " "), c.want)
	}
}

func TestSameBucket(t *testing.T) {
	server := S3("b", "p").With(Access{S3: S3Settings{Endpoint: "https://its"}})
	for _, c := range []struct {
		url, endpoint, variables string
		want                     bool
	}{
		{"s3://b/q", "", "", true},
		{"s3://b/q", "https://its", "AWS_ENDPOINT_URL=https://mine", true},
		{"s3://b/p", "https://mine", "", false},
		{"s3://b/p", "", "AWS_ENDPOINT_URL_S3=https://mine", false},
		{"s3://c/p", "", "", false},
		{"other://b/p", "", "", false},
		{"b/p", "", "", false},
	} {
		d := parse(t, c.url).With(Access{S3: S3Settings{Endpoint: c.endpoint}, Getenv: variables(c.variables)})
		if got := d.SameBucket(server); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
	assert.Equal(t, S3("b", "").WithGetenv(variables("")).SameBucket(Dir("b/p")), false)
}

func TestInherit(t *testing.T) {
	its := S3Settings{Endpoint: "e", Region: "r", Addressing: "a", CredentialsFile: "f", CAFile: "c", SSE: "s", SSEKMSKeyID: "k"}
	own := S3Settings{Endpoint: "E", Region: "R", Addressing: "A", CredentialsFile: "F", CAFile: "C", SSE: "S"}
	withoutFile, withOwnKey := its, its
	withoutFile.CredentialsFile, withOwnKey.SSEKMSKeyID = "", "K"
	lent := variables("WHO=server")
	for name, c := range map[string]struct {
		url       string
		own       S3Settings
		variables string
		lent      func(string) string
		want      S3Settings
		who       string
	}{
		"nothing is given":        {"s3://b", S3Settings{}, "", lent, its, "server"},
		"all is given":            {"s3://b", own, "", lent, own, "caller"},
		"only the key is given":   {"s3://b", S3Settings{SSEKMSKeyID: "K"}, "", lent, withOwnKey, "server"},
		"the caller has keys":     {"s3://b", S3Settings{}, "AWS_ACCESS_KEY_ID=i AWS_SECRET_ACCESS_KEY=k", lent, withoutFile, "caller"},
		"the server lends no key": {"s3://b", S3Settings{}, "", nil, withoutFile, "caller"},
		"another scheme":          {"other://b", own, "", lent, S3Settings{}, "server"},
	} {
		d := parse(t, c.url).With(Access{S3: c.own, Getenv: variables(c.variables + " WHO=caller")})
		got := d.Inherit(Access{S3: its, Getenv: c.lent}).Access()
		if got.S3 != c.want || got.Getenv("WHO") != c.who {
			t.Errorf("%s: got %+v and the variables of the %s", name, got.S3, got.Getenv("WHO"))
		}
	}
}

func TestSafeVariables(t *testing.T) {
	getenv := parse(t, "other://b").WithGetenv(variables("OTHER_TOKEN=token AWS_SECRET_ACCESS_KEY=key HOME=/")).SafeVariables()
	assert.Equal(t, getenv("OTHER_TOKEN")+getenv("AWS_SECRET_ACCESS_KEY")+getenv("HOME"), "token")
}
