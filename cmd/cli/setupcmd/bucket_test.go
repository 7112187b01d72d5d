//go:build peers

package setupcmd_test

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/s3"
)

func TestBucket(t *testing.T) {
	t.Parallel()
	server, err := s3.Start(t.Context(), s3.Options{Binary: launch.Binary(t, "versitygw"), Dir: t.TempDir()})
	assert.OK(t, err)
	t.Cleanup(func() { server.Kill() })
	assert.OK(t, server.MakeBucket(t.Context(), "bucket"))
	a, b := withPackage(t, "a"), withPackage(t, "b")
	try := func(environ ...string) output {
		a.environ = append(environ, "AWS_ENDPOINT_URL="+server.URL())
		return a.init("--backup-to=s3://bucket/prod", "--witness=s3://bucket/prod")
	}
	a.unchanged(func() output { return try() }).want(t, 1, "no credentials")
	a.unchanged(func() output { return try(append(s3.Environ(), "AWS_SECRET_ACCESS_KEY=wrong")...) }).want(t, 1, "cannot be used")
	a.unchanged(func() output { return try(append(s3.Environ(), "AWS_SESSION_TOKEN=brief")...) }).want(t, 1, "expire")

	write(t, a.path("root/.aws/credentials"), "[other]\naws_access_key_id=no\naws_secret_access_key=unrelated\n"+
		"[prod]\naws_access_key_id="+s3.AccessKey+"\naws_secret_access_key="+s3.SecretKey+"\n")
	first := try("HOME="+a.path("root"), "AWS_PROFILE=prod").want(t, 0, "All is well")
	second := b.join(a.invite()).want(t, 0, "forms a pair", "All is well")
	for m, o := range map[*machine]output{a: first, b: second} {
		if strings.Contains(o.stdout+o.stderr+read(t, m.settings+"/keelson.yaml"), s3.SecretKey) {
			t.Errorf("%s shows the secret key", m.name)
		}
		if keys := read(t, m.settings+"/s3-credentials"); !strings.Contains(keys, s3.SecretKey) || strings.Contains(keys, "unrelated") {
			t.Errorf("%s has the credentials %q", m.name, keys)
		}
	}
}
