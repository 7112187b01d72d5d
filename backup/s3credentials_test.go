package backup

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/fstest"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func profileWith(section, id string) []byte {
	return []byte("[" + section + "]\r\naws_access_key_id = " + id + "\r\naws_secret_access_key = secret\r\n")
}

// signer returns the access key of an upload, or its error. The only STS is sts.test, whose credentials last an hour.
func signer(t *testing.T, down *atomic.Bool, environ ...string) func(context.Context) string {
	var key string
	s := fakeBucket(t, S3Options{Region: "here", Getenv: env(environ...)}, answers(func(r *http.Request) (int, string) {
		switch {
		case r.URL.Host == "store.test":
			key = regexp.MustCompile(`Credential=(\w*)`).FindStringSubmatch(r.Header.Get("Authorization"))[1]
			return 200, ""
		case r.URL.Host != "sts.test" || down.Load():
			return 500, ""
		}
		return 200, `<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><AssumeRoleWithWebIdentityResult><Credentials>` +
			"<AccessKeyId>ROLE</AccessKeyId><SecretAccessKey>s</SecretAccessKey><Expiration>" + time.Now().Add(time.Hour).Format(time.RFC3339) +
			"</Expiration></Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
	}))
	return func(ctx context.Context) string {
		if err := s.PutObject(ctx, "c/1", nil); err != nil {
			return err.Error()
		}
		return key
	}
}

// awsHome returns a home directory with both files of AWS's tools, and the variables of a web identity.
func awsHome(t *testing.T) (home string, identity []string) {
	home = t.TempDir()
	assert.OK(t, os.CopyFS(home, fstest.MapFS{
		".aws/credentials": {Data: slices.Concat([]byte("\ufeff"), profileWith("default", "DEFAULT"), profileWith("prod", "PROD"))},
		".aws/config":      {Data: append(profileWith("profile other", "CONFIG"), "[profile assumed]\nrole_arn = arn\ns3 =\n  max_queue_size = 1\n"...)},
		"token":            {},
	}))
	t.Setenv("AWS_WEB_IDENTITY_TOKEN_FILE", home+"/token") // minio reads the variables of the process
	return home, []string{"AWS_WEB_IDENTITY_TOKEN_FILE=" + home + "/token", "AWS_ENDPOINT_URL_STS=https://sts.test"}
}

func TestOrderOfCredentials(t *testing.T) {
	home, identity := awsHome(t)
	for want, environ := range map[string][]string{
		"DEFAULT": nil, "PROD": {"AWS_PROFILE=prod"}, "CONFIG": {"AWS_PROFILE=other"}, "ROLE": identity,
		"VARIABLE": {"AWS_PROFILE=prod", "AWS_ACCESS_KEY_ID=VARIABLE", "AWS_SECRET_ACCESS_KEY=s"},
	} {
		if got := signer(t, new(atomic.Bool), append(environ, "HOME="+home)...)(t.Context()); got != want {
			t.Errorf("%q: got %s, want %s", environ, got, want)
		}
	}
	for profile, want := range map[string]string{"typo": "profile typo: it lacks", "assumed": "role_arn"} {
		_, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "store.test", Getenv: env("HOME="+home, "AWS_PROFILE="+profile)})
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("profile %s: got %v", profile, err)
		}
	}
}

func TestFailingSourceKeepsValidCredentials(t *testing.T) {
	home, identity := awsHome(t)
	simtime.Test(t, func(t *testing.T) {
		var down atomic.Bool
		expect := func(sign func(context.Context) string, want, warning string) {
			t.Helper()
			var warned string
			got := sign(WithWarnings(t.Context(), func(err error) { warned = err.Error() }))
			if !strings.Contains(got, want) || !strings.Contains(warned, warning) {
				t.Errorf("got %q with the warning %q, want %q and %q", got, warned, want, warning)
			}
		}
		role, file := signer(t, &down, identity...), signer(t, &down, "HOME="+home)
		expect(role, "ROLE", "")
		expect(file, "DEFAULT", "")
		down.Store(true)
		assert.OK(t, os.Remove(home+"/.aws/credentials"))
		time.Sleep(55 * time.Minute)
		expect(role, "ROLE", "AWS_WEB_IDENTITY_TOKEN_FILE")
		expect(file, "DEFAULT", ".aws/credentials")
		time.Sleep(10 * time.Minute)
		expect(role, "AWS_WEB_IDENTITY_TOKEN_FILE", "")
		down.Store(false)
		assert.OK(t, os.WriteFile(home+"/.aws/credentials", profileWith("default", "NEW"), 0o600))
		expect(role, "ROLE", "")
		expect(file, "NEW", "")
	})
}

func TestHangingSourceKeepsValidCredentials(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		answers := make(chan credentials.Value, 1)
		defer close(answers)
		answers <- credentials.Value{AccessKeyID: "KEY", SecretAccessKey: "secret"}
		k := &keyring{running: make(calls, maxCalls), find: func() (source, error) {
			return source{get: func(*credentials.CredContext) (credentials.Value, error) { return <-answers, nil }}, nil
		}}
		for range 2 {
			if v, err := k.Retrieve(); v.AccessKeyID != "KEY" || err != nil {
				t.Errorf("got the key %q and error %v", v.AccessKeyID, err)
			}
		}
	})
}

func TestRoleWithoutSourceIsRefused(t *testing.T) {
	const role = "role_arn = arn\n"
	keys := string(profileWith("default", "BASE"))
	for name, c := range map[string]struct{ credentials, config, variable string }{
		"keys in the other file": {credentials: keys, config: "[default]\n" + role},
		"keys beside it":         {credentials: keys + role},
		"a named profile":        {string(profileWith("prod", "BASE")), "[profile prod]\n" + role, "AWS_PROFILE=prod"},
		"a container's role":     {config: "[default]\n" + role, variable: "AWS_CONTAINER_CREDENTIALS_FULL_URI=http://role.test"},
	} {
		home := t.TempDir()
		assert.OK(t, os.CopyFS(home, fstest.MapFS{".aws/credentials": {Data: []byte(c.credentials)}, ".aws/config": {Data: []byte(c.config)}}))
		_, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "store.test", Getenv: env("HOME="+home, c.variable)})
		if text := fmt.Sprint(err); !strings.Contains(text, "role_arn") || !strings.Contains(text, home) {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

// Earlier releases work with these settings.
func TestNamedCredentialsServeBesideRole(t *testing.T) {
	home, identity := awsHome(t)
	assert.OK(t, os.WriteFile(home+"/named", append(profileWith("default", "NAMED"), "role_arn = arn\n"...), 0o600))
	for want, environ := range map[string][]string{
		"NAMED": {"AWS_SHARED_CREDENTIALS_FILE=" + home + "/named"},
		"ROLE":  append(identity, "AWS_CONFIG_FILE="+home+"/.aws/config", "AWS_PROFILE=assumed"),
	} {
		var warned string
		got := signer(t, new(atomic.Bool), environ...)(WithWarnings(t.Context(), func(err error) { warned = err.Error() }))
		if got != want || !strings.Contains(warned, "role_arn") {
			t.Errorf("got %s with the warning %q, want %s", got, warned, want)
		}
	}
}

func TestCredentialProcess(t *testing.T) {
	home := t.TempDir()
	script := &fstest.MapFile{Mode: 0o700, Data: []byte("#!/bin/sh\n" +
		`echo '{"Version": 1, "AccessKeyId": "ARGS'$#'", "SecretAccessKey": "s", "Expiration": "2999-01-01T00:00:00+00:00"}'`)}
	assert.OK(t, os.CopyFS(home, fstest.MapFS{"keys": script, "my keys": script}))
	for command, want := range map[string]string{
		`~/keys`: "ARGS0", `"~/my keys"`: "ARGS0", `"~/my keys" --for='a b' "c d"`: "ARGS2", `"~/keys a"`: "ARGS1",
		`false`: "credential_process: exit status 1", `echo secret`: "not the JSON", `""`: "no aws_access_key_id",
	} {
		assert.OK(t, os.WriteFile(home+"/config", []byte("[default]\ncredential_process = "+strings.ReplaceAll(command, "~", home)), 0o600))
		if got := signer(t, new(atomic.Bool), "AWS_CONFIG_FILE="+home+"/config")(t.Context()); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", command, got, want)
		}
	}
}

// The source is slower than a request waits for it. All sources share the keyring, so one that runs in simulated time stands for them.
func TestSlowSourceDeliversNewKeys(t *testing.T) {
	const takes = renewalTime + time.Second
	for name, refused := range map[string]bool{"after a refusal": true, "before the old ones expire": false} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				var issued, accepted, used atomic.Value
				issued.Store("OLD")
				accepted.Store("")
				s := fakeBucket(t, S3Options{}, answers(func(r *http.Request) (int, string) {
					used.Store(regexp.MustCompile(`Credential=(\w*)`).FindStringSubmatch(r.Header.Get("Authorization"))[1])
					if only := accepted.Load(); only != "" && only != used.Load() {
						return 403, "<Error><Code>InvalidAccessKeyId</Code></Error>"
					}
					return 200, ""
				}))
				s.keys.find = func() (source, error) {
					return source{get: func(cc *credentials.CredContext) (credentials.Value, error) {
						if !wait.Sleep(cc.Context, takes) {
							return credentials.Value{}, cc.Context.Err()
						}
						return credentials.Value{AccessKeyID: issued.Load().(string), SecretAccessKey: "s", Expiration: time.Now().Add(time.Hour)}, nil
					}}, nil
				}
				put := func() error { return s.PutObject(t.Context(), "c/1", nil) }
				assert.OK(t, put())
				issued.Store("NEW")
				if refused {
					accepted.Store("NEW")
					if put() == nil {
						t.Fatal("the bucket has accepted the old keys")
					}
				} else {
					time.Sleep(50 * time.Minute)
					assert.OK(t, put())
					time.Sleep(takes)
				}
				if err := put(); err != nil || used.Load() != "NEW" {
					t.Errorf("got the key %s and error %v", used.Load(), err)
				}
				time.Sleep(time.Minute) // a renewal may still run
			})
		})
	}
}

// A bucket that forbids one kind of request refuses often. A source that hangs must then hold up only one request.
func TestHangingSourceIsAwaitedOnce(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		answers := make(chan credentials.Value, 1)
		defer close(answers)
		answers <- credentials.Value{AccessKeyID: "KEY", SecretAccessKey: "secret"}
		k := &keyring{running: make(calls, maxCalls), find: func() (source, error) {
			return source{get: func(*credentials.CredContext) (credentials.Value, error) { return <-answers, nil }}, nil
		}}
		for i := range 4 {
			began := time.Now()
			if v, err := k.Retrieve(); v.AccessKeyID != "KEY" || err != nil || i > 1 && time.Since(began) > renewalTime {
				t.Errorf("request %d: got the key %q and error %v after %v", i, v.AccessKeyID, err, time.Since(began))
			}
			k.doubted.Store(true)
		}
	})
}
