package s3

import (
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestOrderOfEndpoints(t *testing.T) {
	const general = "endpoint_url = https://profile.test\n"
	const services = "services = own\n[services own]\ns3 =\n  endpoint_url = https://services.test\n"
	home := homeWith(t, map[string]string{
		".aws/credentials": "[both]\nendpoint_url = https://credentials.test\n",
		".aws/config": "[default]\n" + general + "[profile both]\n" + general +
			"[profile off]\n" + general + "ignore_configured_endpoint_urls = true\n[profile split]\n" + general + services,
		"named": "[default]\n" + services,
		"plain": "[default]\n",
	})
	const all, own = "AWS_ENDPOINT_URL=https://all.test ", "AWS_ENDPOINT_URL_S3=https://s3.test "
	for _, c := range []struct{ flag, file, variables, want string }{
		{want: "https://profile.test"},
		{variables: "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b", want: "https://profile.test"},
		{variables: "AWS_PROFILE=both", want: "https://credentials.test"},
		{variables: "AWS_PROFILE=split", want: "https://services.test"},
		{variables: all + "AWS_PROFILE=split", want: "https://all.test"},
		{variables: all + own, want: "https://s3.test"},
		{flag: "flag.test", variables: all + own, want: "flag.test"},
		{variables: "AWS_PROFILE=off"},
		{variables: "AWS_PROFILE=off AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=false", want: "https://profile.test"},
		{variables: all + "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true"},
		{file: home + "/named", want: "https://services.test"},
		{file: home + "/plain"},
	} {
		access := destination.Access{S3: destination.S3Settings{Endpoint: c.flag, CredentialsFile: c.file}, Getenv: env(c.variables + " HOME=" + home)}
		if got := pin(access).Endpoint; got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestProfileNamesEndpointAndCA(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer server.Close()
	profile := keys("default", "KEY") + "endpoint_url = " + server.URL + "\nca_bundle = ~/"
	dir := homeWith(t, map[string]string{
		"ca": string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})), "good": profile + "ca", "bad": profile + "missing",
	})
	for _, c := range []struct{ config, variable, flag string }{
		{config: "good"},
		{config: "bad", variable: dir + "/ca"},
		{config: "bad", variable: dir + "/missing", flag: dir + "/ca"},
	} {
		d := destination.S3("backups", "").With(destination.Access{
			S3:     destination.S3Settings{CAFile: c.flag},
			Getenv: env("AWS_REGION=here AWS_EC2_METADATA_DISABLED=true AWS_CONFIG_FILE=" + dir + "/" + c.config + " AWS_CA_BUNDLE=" + c.variable),
		})
		if got := d.Pinned().Access().S3.Endpoint; got != server.URL {
			t.Fatalf("%+v: the request would go to %q", c, got)
		}
		bucket, err := d.Open()
		assert.OK(t, err)
		assert.OK(t, bucket.PutObject(t.Context(), "1", nil))
	}
}

func TestPinned(t *testing.T) {
	profile := homeWith(t, map[string]string{"config": "[default]\nendpoint_url = https://profile\nca_bundle = /ca\n"}) + "/config"
	type settings = destination.S3Settings
	d := destination.S3("b", "").With(destination.Access{S3: settings{CredentialsFile: profile}, Getenv: env("AWS_DEFAULT_REGION=r")})
	assert.Equal(t, d.Pinned().Access().S3, settings{Endpoint: "https://profile", Region: "r", CredentialsFile: profile, CAFile: "/ca"})

	d = d.WithGetenv(env("AWS_CA_BUNDLE=/ca AWS_CONFIG_FILE=" + profile))
	assert.Equal(t, d.PinnedByVariables().Access().S3, settings{CredentialsFile: profile})
	d = d.WithGetenv(env("AWS_ENDPOINT_URL=https://variable AWS_REGION=r"))
	assert.Equal(t, d.PinnedByVariables().Access().S3, settings{Endpoint: "https://variable", Region: "r", CredentialsFile: profile})
}

// A start keeps the target for its next listing, so a failed attempt must leave none.
func TestFailedOpenReturnsNoTarget(t *testing.T) {
	keys := map[string]string{"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
	d := destination.S3("bucket", "").With(destination.Access{
		S3:     destination.S3Settings{Endpoint: "https://s3.test", CAFile: filepath.Join(t.TempDir(), "missing")},
		Getenv: func(name string) string { return keys[name] },
	})
	if target, err := d.Open(); err == nil || target != nil {
		t.Errorf("got %#v and %v, want nil and an error", target, err)
	}
}
