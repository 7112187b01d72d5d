package backup

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestSecretIsReadAsWritten(t *testing.T) {
	const key = "aws_secret_access_key"
	lines := map[string]string{
		key + " = s # old":                          "s",
		key + "=s\t; old":                           "s",
		key + ` = "a #b" # old`:                     "a #b",
		key + ": a=b":                               "a=b",
		"  " + key + " = 's' \r":                    "s",
		strings.ToUpper(key) + " = S":               "S",
		key + " = s\ns3 =\n  " + key + " = x":       "s",
		"aws_session_token = # none\n" + key + "=s": "s",
		"aws_security_token = T\n" + key + " = s":   "sT",
	}
	for _, secret := range []string{"long#secret", "long;secret", "#secret", `secret\`, "`a`b", `"""a`, "%(aws_access_key_id)s", `a"b'c`, "a b"} {
		lines[key+" = "+secret] = secret
	}
	file := t.TempDir() + "/credentials"
	for line, want := range lines {
		assert.OK(t, os.WriteFile(file, []byte("[default] # ours\n"+line+"\naws_access_key_id = ID\n"), 0o600))
		var got credentials.Value
		s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "store.test", CredentialsFile: file, Getenv: env()})
		if err == nil {
			got, err = s.keys.RetrieveWithCredContext(&credentials.CredContext{Client: &http.Client{Transport: &mockSTS{t: t}}})
		}
		if got.SecretAccessKey+got.SessionToken != want {
			t.Errorf("%q: got the secret %q, the token %q and %v", line, got.SecretAccessKey, got.SessionToken, err)
		}
	}
}

// mockSTS is the token service sts.test and the bucket store.test. It opens no connection, and fails the test for any other host.
// The access key of a role is the caller's, with the request's parameters appended. It lasts an hour.
type mockSTS struct {
	t        *testing.T
	assumed  int
	uploader string
}

var signingKey = regexp.MustCompile(`Credential=(\w*)|$`)

func (m *mockSTS) RoundTrip(r *http.Request) (*http.Response, error) {
	return answers(m.answer).RoundTrip(r)
}

func (m *mockSTS) answer(r *http.Request) (int, string) {
	key := signingKey.FindStringSubmatch(r.Header.Get("Authorization"))[1]
	switch {
	case strings.Contains(key, "_") && r.Header.Get("X-Amz-Security-Token") != key:
		return http.StatusForbidden, ""
	case r.URL.Host == "store.test":
		m.uploader = key
		return http.StatusOK, ""
	case r.URL.Host != "sts.test":
		m.t.Errorf("a request for %s", r.URL)
		return http.StatusForbidden, ""
	}
	body, _ := io.ReadAll(r.Body)
	q, _ := url.ParseQuery(string(body))
	if q.Get("RoleArn") == "denied" || q.Get("RoleSessionName") == "" {
		return http.StatusForbidden, "<Error><Code>AccessDenied</Code><Message>not allowed</Message></Error>"
	}
	m.assumed++
	key = cmp.Or(key, q.Get("WebIdentityToken")) + "_" + q.Get("RoleArn") + q.Get("ExternalId") + q.Get("DurationSeconds")
	return http.StatusOK, fmt.Sprintf(`<%[1]sResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><%[1]sResult><Credentials>`+
		`<AccessKeyId>%[2]s</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>%[2]s</SessionToken><Expiration>%[3]s</Expiration>`+
		`</Credentials></%[1]sResult></%[1]sResponse>`, q.Get("Action"), key, time.Now().Add(time.Hour).Format(time.RFC3339))
}

func (m *mockSTS) open(file string, environ ...string) (*S3, error) {
	s, err := OpenS3(S3Options{
		Bucket: "backups", Endpoint: "store.test", Region: "here", CredentialsFile: file,
		Getenv: env(append(environ, "AWS_ENDPOINT_URL_STS=https://sts.test", "AWS_EC2_METADATA_DISABLED=true")...),
	})
	return through(s, m.answer), err
}

func TestProfileAssumesRole(t *testing.T) {
	for _, c := range []struct{ config, key, failure string }{
		{config: "source_profile = base", key: "BASE_a"},
		{config: "source_profile = default", key: "OWN_a"},
		{config: "source_profile = base\nexternal_id = X\nduration_seconds = 900", key: "BASE_aX900"},
		{config: "source_profile = b\n[profile b]\nrole_arn = b\nsource_profile = base", key: "BASE_b_a"},
		{config: "web_identity_token_file = ~/token", key: "TOKEN_a"},
		{config: "source_profile = base\nrole_arn = denied", failure: "assume the role denied: not allowed"},
		{config: "source_profile = typo", failure: "source_profile typo: it lacks"},
		{config: "source_profile = b\n[profile b]\nrole_arn = b\nsource_profile = b", failure: "leads back"},
		{config: "source_profile = base\nmfa_serial = 1", failure: "mfa_serial"},
		{config: "source_profile = base\nduration_seconds = 1h", failure: "duration_seconds"},
		{config: "source_profile = base\ncredential_source = Environment", failure: "exactly one"},
		{config: "credential_source = Environment", failure: "Environment has no credentials"},
	} {
		home, m := t.TempDir(), &mockSTS{t: t}
		assert.OK(t, os.CopyFS(home, fstest.MapFS{
			".aws/credentials": {Data: append(profileWith("default", "OWN"), profileWith("base", "BASE")...)},
			".aws/config":      {Data: []byte("[default]\nrole_arn = a\n" + strings.ReplaceAll(c.config, "~", home))},
			"token":            {Data: []byte("TOKEN\n")},
		}))
		s, err := m.open("", "HOME="+home)
		if err == nil {
			err = s.PutObject(t.Context(), "1", nil)
		}
		if m.uploader != c.key || !strings.Contains(fmt.Sprint(err), cmp.Or(c.failure, "<nil>")) {
			t.Errorf("%q: got the key %q and %v", c.config, m.uploader, err)
		}
	}
}

func TestRoleIsRenewedFromTheFile(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		file, m := t.TempDir()+"/credentials", &mockSTS{t: t}
		assert.OK(t, os.WriteFile(file, profileWith("default", "OWN"), 0o600))
		s, err := m.open(file, "AWS_ACCESS_KEY_ID=VARIABLE", "AWS_SECRET_ACCESS_KEY=s")
		assert.OK(t, err)
		assert.OK(t, s.PutObject(t.Context(), "1", nil))
		for i, role := range []string{"a", "b"} {
			assert.OK(t, os.WriteFile(file, []byte("[default]\ncredential_source = Environment\nrole_arn = "+role), 0o600))
			for range 2 {
				assert.OK(t, s.PutObject(t.Context(), "1", nil))
				time.Sleep(25 * time.Minute)
			}
			if m.uploader != "VARIABLE_"+role || m.assumed != i+1 {
				t.Errorf("role %s: got the key %s after %d requests for a role", role, m.uploader, m.assumed)
			}
		}
	})
}
