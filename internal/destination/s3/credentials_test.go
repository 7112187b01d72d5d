package s3

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
)

const secret = "hunter2"

func keys(section, id string) string {
	return "[" + section + "]\r\naws_access_key_id = " + id + "\r\naws_secret_access_key = " + secret + "\r\n"
}

// env returns a Getenv for "NAME=VALUE …". The first value of a name counts.
func env(list string) func(string) string {
	return func(name string) string {
		for variable := range strings.FieldsSeq(list) {
			if value, ok := strings.CutPrefix(variable, name+"="); ok {
				return value
			}
		}
		return ""
	}
}

// homeWith returns a directory with the files. In them, ~ stands for that directory.
func homeWith(t *testing.T, files map[string]string) string {
	home, all := t.TempDir(), fstest.MapFS{}
	for name, content := range files {
		all[name] = &fstest.MapFile{Mode: 0o700, Data: []byte(strings.ReplaceAll(content, "~", home))}
	}
	assert.OK(t, os.CopyFS(home, all))
	return home
}

var signingKey = regexp.MustCompile(`Credential=(\w*)|$`)

// mock starts one server on loopback that is a bucket, an STS, a metadata service and a container's service for roles.
// The bucket refuses each upload, and names its key. The key of an assumed role is the caller's, with the request's parameters appended.
func mock(t *testing.T) (url string) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := signingKey.FindStringSubmatch(r.Header.Get("Authorization"))[1]
		expiry := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		const role = `{"Code":"Success","AccessKeyId":"%s","SecretAccessKey":"s","Token":"t","Expiration":"%s"}`
		switch path := r.URL.Path; {
		case strings.HasPrefix(path, "/backups/"):
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprintf(w, "<Error><Code>AccessDenied</Code><Message>signed by %s.</Message></Error>", key)
		case path == "/container":
			fmt.Fprintf(w, role, "CONTAINER"+r.Header.Get("Authorization"), expiry)
		case path == "/latest/api/token":
			w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60")
			io.WriteString(w, "token")
		case strings.HasSuffix(path, "/security-credentials/"):
			io.WriteString(w, "role")
		case strings.HasPrefix(path, "/latest/"):
			fmt.Fprintf(w, role, "MACHINE", expiry)
		case r.FormValue("RoleArn") == "denied":
			w.WriteHeader(http.StatusForbidden)
			io.WriteString(w, "<ErrorResponse><Error><Code>AccessDenied</Code><Message>not allowed</Message></Error></ErrorResponse>")
		default:
			key = cmp.Or(key, r.FormValue("WebIdentityToken")) + "_" + r.FormValue("RoleArn") + r.FormValue("ExternalId") + r.FormValue("DurationSeconds")
			fmt.Fprintf(w, `<%[1]sResponse><%[1]sResult><Credentials><AccessKeyId>%[2]s</AccessKeyId><SecretAccessKey>s</SecretAccessKey>`+
				`<SessionToken>t</SessionToken><Expiration>%[3]s</Expiration></Credentials></%[1]sResult></%[1]sResponse>`, r.FormValue("Action"), key, expiry)
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// openAt opens a bucket of another vendor. The mock is also its metadata service, so a broken guard shows as the key MACHINE.
func openAt(mock, file, variables string) (destination.Target, error) {
	return destination.S3("backups", "").With(destination.Access{
		S3:     destination.S3Settings{Endpoint: mock, Region: "here", CredentialsFile: file},
		Getenv: env(variables + " AWS_EC2_METADATA_SERVICE_ENDPOINT=" + mock),
	}).Open()
}

func TestCredentials(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "PROCESS") // only Access.Getenv counts
	t.Setenv("AWS_SECRET_ACCESS_KEY", "s")
	t.Setenv("AWS_PROFILE", "process")
	url := mock(t)
	const variables, identity = " AWS_ACCESS_KEY_ID=VARIABLE AWS_SECRET_ACCESS_KEY=s", " AWS_WEB_IDENTITY_TOKEN_FILE=~/token AWS_ROLE_ARN=web"
	container := " AWS_CONTAINER_CREDENTIALS_FULL_URI=" + url + "/container"
	const role = "role_arn = a\n"
	// config is the content of the profile p, which AWS_PROFILE then names.
	for _, c := range []struct{ file, variables, config, want string }{
		{want: "by DEFAULT."},
		{variables: "AWS_PROFILE=base" + container, want: "by BASE."},
		{variables: identity, want: "by TOKEN_web."},
		{variables: "AWS_WEB_IDENTITY_TOKEN_FILE=~/token", want: "by TOKEN_."},
		{variables: "AWS_PROFILE=typo" + variables + identity, want: "by VARIABLE."},
		{file: "~/named", variables: variables + identity, want: "by NAMED."},
		{variables: "AWS_SHARED_CREDENTIALS_FILE=~/named", want: "by NAMED."},
		{variables: "HOME= AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=~/token" + container, want: "by CONTAINERTOKEN."},
		{config: "region = r", variables: container, want: "by CONTAINER."},

		{config: role + "source_profile = base", want: "by BASE_a3600."},
		{config: role + "source_profile = p\n" + keys("profile p", "OWN"), want: "by OWN_a3600."},
		{config: role + "source_profile = base\nexternal_id = X\nduration_seconds = 900", want: "by BASE_aX900."},
		{config: role + "source_profile = b\n[profile b]\nrole_arn = b\nsource_profile = base", want: "by BASE_b3600_a3600."},
		{config: role + "web_identity_token_file = ~/token", want: "by TOKEN_a."},
		{config: role + "credential_source = EcsContainer", variables: container, want: "by CONTAINER_a3600."},
		{file: "~/assumes", variables: variables, want: "by VARIABLE_a3600."},
		{config: `credential_process = "~/my keys" --for='a b' c`, want: "by ARGS2."},

		{variables: "HOME=", want: "no credentials for the bucket"},
		{variables: "HOME= AWS_ACCESS_KEY_ID=half", want: "no credentials for the bucket"},
		{variables: "AWS_PROFILE=typo" + container, want: "profile typo"},
		{file: "~/none", variables: variables, want: "no such file"},
		{file: "~", want: "no regular file"},
		{file: "~/token", variables: container, want: "profile default: it lacks the profile"},
		{file: "~/empty", variables: container, want: "no aws_access_key_id"},
		{file: "~/marked", want: "byte order mark"},
		{file: "~/assumes", want: "role_arn needs"},
		{config: role, variables: container, want: "role_arn needs"},
		{config: role + "credential_source = Ec2InstanceMetadata", want: "role_arn needs"},
		{config: role + "source_profile = base\nmfa_serial = 1", want: "mfa_serial"},
		{config: "role_arn = denied\nsource_profile = base", want: "not allowed"},
		{config: "credential_process = false", want: "credential_process: exit status 1"},
		{config: "credential_process = echo " + secret, want: "not the JSON"},
		{config: "credential_process = echo {}", want: "no keys"},
		{config: "sso_role_name = r", want: "sso_start_url"},
	} {
		home := homeWith(t, map[string]string{
			".aws/credentials": keys("default", "DEFAULT") + keys("base", "BASE"), ".aws/config": "[profile p]\n" + c.config,
			"named": keys("default", "NAMED"), "marked": "\ufeff" + keys("default", "NAMED"), "empty": "[default]\n", "token": "TOKEN",
			"assumes": "[default]\n" + role + "credential_source = Environment",
			"my keys": "#!/bin/sh\n" + `echo '{"Version": 1, "AccessKeyId": "ARGS'$#'", "SecretAccessKey": "s"}'`,
		})
		if c.config != "" {
			c.variables += " AWS_PROFILE=p"
		}
		bucket, err := openAt(url, strings.ReplaceAll(c.file, "~", home), strings.ReplaceAll(c.variables+" HOME=~", "~", home))
		if err == nil {
			err = bucket.PutObject(t.Context(), "1", nil)
		}
		if got := fmt.Sprint(err); !strings.Contains(got, c.want) || strings.Contains(got, secret) {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func TestFileIsReadForEachRequest(t *testing.T) {
	file := homeWith(t, map[string]string{"keys": keys("default", "OLD")}) + "/keys"
	bucket, err := openAt(mock(t), file, "")
	assert.OK(t, err)
	for _, step := range []struct{ content, want string }{
		{keys("default", "NEW"), "by NEW."},
		{"", "by NEW."}, // the file is being replaced
		{keys("base", "BASE") + "[default]\nrole_arn = a\nsource_profile = base", "by BASE_a3600."},
	} {
		assert.OK(t, os.WriteFile(file, []byte(step.content), 0o600))
		if err := bucket.PutObject(t.Context(), "1", nil); !strings.Contains(fmt.Sprint(err), step.want) {
			t.Errorf("%q: got %v, want %s", step.content, err, step.want)
		}
	}
}

func TestExportedKeysAreReadBack(t *testing.T) {
	d := destination.S3("backups", "").With(destination.Access{
		S3: destination.S3Settings{Endpoint: mock(t)}, Getenv: env("AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=#a;b=c"),
	})
	exported, err := d.ExportCredentials(t.Context())
	assert.OK(t, err)
	p, err := settingsOf(destination.Access{Getenv: env("HOME=" + homeWith(t, map[string]string{".aws/credentials": string(exported)}))}).profile()
	assert.OK(t, err)
	assert.Equal(t, p.Credentials.AccessKeyID+" "+p.Credentials.SecretAccessKey, "ID #a;b=c")
}

func accountAt(t *testing.T, endpoint, variables string) account {
	u, err := destination.ParseEndpoint(endpoint)
	assert.OK(t, err)
	return account{settingsOf(destination.Access{Getenv: env(variables)}), u}
}

// The test asks only the mock for credentials, and sends nothing to the endpoints.
func TestOnlyAmazonGetsTheRoleOfTheMachine(t *testing.T) {
	metadata := "AWS_EC2_METADATA_SERVICE_ENDPOINT=" + mock(t) + "/"
	for _, endpoint := range []string{
		"", "s3.eu-west-1.amazonaws.com", "HTTPS://S3.EU-WEST-1.AMAZONAWS.COM:443/", "https://s3.cn-north-1.amazonaws.com.cn",
		"https://bucket.vpce-1a2b3c4d-5e6f.s3.us-east-1.vpce.amazonaws.com", "https://s3.eusc-de-east-1.amazonaws.eu",
	} {
		source, err := accountAt(t, endpoint, metadata).source()
		assert.OK(t, err)
		if v, err := source.Get(t.Context(), nil); v.AccessKeyID != "MACHINE" || v.Expiration.IsZero() || !source.OfMachine {
			t.Errorf("%q: got the key %q until %v, and %v", endpoint, v.AccessKeyID, v.Expiration, err)
		}
	}
	for endpoint, variable := range map[string]string{
		"https://s3.amazonaws.com.example": "", "https://notamazonaws.com": "", "https://storage.googleapis.com": "", "": "AWS_EC2_METADATA_DISABLED=true",
	} {
		if _, err := accountAt(t, endpoint, metadata+" "+variable).source(); !errors.Is(err, destination.ErrNoCredentials) {
			t.Errorf("%q: got %v, want ErrNoCredentials", endpoint, err)
		}
	}
}

// The test only compares settings. Without a URL, the SDK takes Amazon's STS in the region.
func TestTokenService(t *testing.T) {
	const all, own = "AWS_ENDPOINT_URL=https://all.test", " AWS_ENDPOINT_URL_STS=https://sts.test"
	for _, c := range []struct{ endpoint, variables, profileRegion, want string }{
		{"", "", "", "us-east-1 "},
		{"", "", "cn-north-1", "cn-north-1 "},
		{"s3.eu-west-1.amazonaws.com", all, "us-west-2", "eu-west-1 "},
		{"", own, "", "us-east-1 https://sts.test"},
		{"http://store.test:9000", "", "", "us-east-1 http://store.test:9000"},
		{"store.test", all, "", "us-east-1 https://all.test"},
		{"store.test", all + own, "", "us-east-1 https://sts.test"},
		{"store.test", own + " AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", "", "us-east-1 https://store.test"},
	} {
		o := accountAt(t, c.endpoint, c.variables).tokenService(config.SharedConfig{Region: c.profileRegion})
		assert.Equal(t, o.Region+" "+aws.ToString(o.BaseEndpoint), c.want)
	}
}
