package backup

import (
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// These tests open buckets with static keys, and only TestProfileNamesEndpointAndCA sends a request.

func TestOrderOfEndpoints(t *testing.T) {
	home := t.TempDir()
	keys := func(section string) string { return string(profileWith(section, "KEY")) }
	assert.OK(t, os.CopyFS(home, fstest.MapFS{
		".aws/credentials": {Data: []byte(keys("both") + "endpoint_url = https://credentials.test\n")},
		".aws/config": {Data: []byte(keys("default") + "endpoint_url = https://profile.test\n" +
			keys("profile split") + "endpoint_url = https://profile.test\nservices = own\n" +
			keys("profile off") + "endpoint_url = https://profile.test\nignore_configured_endpoint_urls = true\n" +
			"[profile both]\nendpoint_url = https://profile.test\n" +
			"[services own]\nsts =\n  endpoint_url = https://sts.test\ns3 =\n  endpoint_url = https://services.test # ours\n")},
		"named": {Data: []byte(keys("default") + "endpoint_url = https://named.test\n")},
		"plain": {Data: []byte(keys("default"))},
	}))
	const all, s3 = "AWS_ENDPOINT_URL=https://all.test ", "AWS_ENDPOINT_URL_S3=https://s3.test "
	for _, c := range []struct{ flag, file, environ, want, sts string }{
		{want: "profile.test", sts: "profile.test"},
		{environ: "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b", want: "profile.test"},
		{environ: "AWS_PROFILE=both", want: "credentials.test"},
		{environ: "AWS_PROFILE=split", want: "services.test", sts: "sts.test"},
		{environ: all + "AWS_PROFILE=split", want: "all.test", sts: "all.test"},
		{environ: all + s3, want: "s3.test", sts: "all.test"},
		{flag: "flag.test", environ: all + s3, want: "flag.test"},
		{environ: "AWS_PROFILE=off", want: "s3.amazonaws.com", sts: "sts.us-east-1.amazonaws.com"},
		{environ: "AWS_PROFILE=off AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=false", want: "profile.test"},
		{environ: all + "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", want: "s3.amazonaws.com"},
		{file: home + "/named", want: "named.test"},
		{file: home + "/plain", want: "s3.amazonaws.com"},
	} {
		getenv := env(append(strings.Fields(c.environ), "HOME="+home, "AWS_EC2_METADATA_DISABLED=true")...)
		s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: c.flag, CredentialsFile: c.file, Getenv: getenv})
		assert.OK(t, err)
		if sts, _ := s.tokenService(""); s.endpoint.Host != c.want || c.sts != "" && sts != "https://"+c.sts {
			t.Errorf("%+v: got %s and the STS %s", c, s.endpoint.Host, sts)
		}
	}
}

func TestProfileNamesEndpointAndCA(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer server.Close()
	dir := t.TempDir()
	profile := func(ca string) *fstest.MapFile {
		return &fstest.MapFile{Data: fmt.Appendf(profileWith("default", "KEY"), "endpoint_url = %s\nca_bundle = %s/%s\n", server.URL, dir, ca)}
	}
	assert.OK(t, os.CopyFS(dir, fstest.MapFS{
		"ca":   {Data: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})},
		"good": profile("ca"), "bad": profile("missing"),
	}))
	for _, c := range []struct{ config, variable, flag string }{
		{config: "good"},
		{config: "bad", variable: dir + "/ca"},
		{config: "bad", variable: dir + "/missing", flag: dir + "/ca"},
	} {
		getenv := env("AWS_CONFIG_FILE="+dir+"/"+c.config, "AWS_CA_BUNDLE="+c.variable, "AWS_EC2_METADATA_DISABLED=true")
		s, err := OpenS3(S3Options{Bucket: "backups", Region: "here", CAFile: c.flag, Getenv: getenv})
		assert.OK(t, err)
		if s.endpoint.String() != server.URL {
			t.Fatalf("%+v: the request would go to %s", c, s.endpoint)
		}
		assert.OK(t, s.PutObject(t.Context(), "c/1", nil))
	}
}
