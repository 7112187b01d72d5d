package s3

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	awscredentials "github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/stscreds"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/sts"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/keelson-io/keelson/internal/destination"
)

// account finds the credentials for a bucket at an endpoint.
type account struct {
	settings
	endpoint *url.URL
}

// provider makes one of the SDK's providers for a single use, because package backup does the caching.
// The client trusts the bucket's CAs.
type provider func(*http.Client) aws.CredentialsProvider

var errNoKeys = errors.New("it has no aws_access_key_id and aws_secret_access_key")

// source returns the first source that has credentials. It sends no request.
func (a account) source() (destination.CredentialSource, error) {
	name := fmt.Sprintf("the credentials file %s, profile %s", strings.Join(a.allFiles(), " and "), a.profileName())
	p, err := a.profile()
	_, missing := errors.AsType[config.SharedConfigProfileNotExistError](err)
	// The variables come before the usual files, so those need not have the profile, and may belong to another user.
	if a.CredentialsFile == "" && (err == nil || missing || errors.Is(err, fs.ErrPermission)) {
		if keys := a.variables(); keys.HasKeys() {
			return destination.StaticKeys(keys.AccessKeyID, keys.SecretAccessKey, keys.SessionToken), nil
		}
		if file := a.getenv("AWS_WEB_IDENTITY_TOKEN_FILE"); file != "" {
			role := config.SharedConfig{WebIdentityTokenFile: file, RoleARN: a.getenv("AWS_ROLE_ARN"), RoleSessionName: a.getenv("AWS_ROLE_SESSION_NAME")}
			return a.webIdentity(role, a.tokenService(p)).source("the role of AWS_WEB_IDENTITY_TOKEN_FILE"), nil
		}
	}
	if err == nil {
		_, err = a.ofProfile(p, a.tokenService(p))
	}
	misnamed := missing && a.getenv("AWS_PROFILE") != "" && len(a.allFiles()) > 0
	switch {
	case err == nil:
		return destination.CredentialSource{Name: name, Get: a.readProfile}, nil
	case misnamed, missing && a.CredentialsFile != "":
		return destination.CredentialSource{}, fmt.Errorf("backup: %s: it lacks the profile", name)
	case a.CredentialsFile != "", !missing && err != errNoKeys:
		return destination.CredentialSource{}, fmt.Errorf("backup: %s: %v", name, err)
	}
	if role := a.containerRole(); role != nil {
		return role.source("the role of the container"), nil
	}
	if role := a.machineRole(); role != nil {
		source := role.source("the role of the machine")
		source.OfMachine = true
		return source, nil
	}
	return destination.CredentialSource{}, destination.ErrNoCredentials
}

// readProfile reads the files again, because they may have been replaced.
func (a account) readProfile(ctx context.Context, client *http.Client) (credentials.Value, error) {
	p, err := a.profile()
	if err != nil {
		return credentials.Value{}, err
	}
	from, err := a.ofProfile(p, a.tokenService(p))
	if err != nil {
		return credentials.Value{}, err
	}
	return from.get(ctx, client)
}

func (p provider) source(name string) destination.CredentialSource {
	return destination.CredentialSource{Name: name, Get: p.get}
}

func (p provider) get(ctx context.Context, client *http.Client) (credentials.Value, error) {
	c, err := p(client).Retrieve(ctx)
	return credentials.Value{AccessKeyID: c.AccessKeyID, SecretAccessKey: c.SecretAccessKey, SessionToken: c.SessionToken, Expiration: c.Expires}, err
}

// ofProfile returns the role of a profile, or else its own credentials. It returns errNoKeys itself if the profile names neither.
func (a account) ofProfile(p config.SharedConfig, service sts.Options) (_ provider, err error) {
	var base provider
	switch {
	case p.RoleARN == "":
		return a.own(p)
	case p.WebIdentityTokenFile != "":
		return a.webIdentity(p, service), nil
	case p.MFASerial != "":
		return nil, errors.New("mfa_serial is not supported: use a profile whose credential_process runs aws configure export-credentials")
	case p.Source != nil && p.Source.Credentials.HasKeys(): // keys end the chain, so a profile can be its own source
		base = static(p.Source.Credentials)
	case p.Source != nil:
		base, err = a.ofProfile(*p.Source, service)
	case p.CredentialSource == "Environment" && a.getenv("AWS_ACCESS_KEY_ID") != "":
		base = static(a.variables())
	case p.CredentialSource == "EcsContainer":
		base = a.containerRole()
	case p.CredentialSource == "Ec2InstanceMetadata":
		base = a.machineRole()
	}
	if base == nil {
		return nil, cmp.Or(err, errors.New("role_arn needs source_profile, web_identity_token_file, or a credential_source that has credentials here"))
	}
	return func(client *http.Client) aws.CredentialsProvider {
		service := sts.New(service, func(o *sts.Options) { o.HTTPClient, o.Credentials = client, base(client) })
		return stscreds.NewAssumeRoleProvider(service, p.RoleARN, func(o *stscreds.AssumeRoleOptions) {
			o.RoleSessionName, o.Duration = cmp.Or(p.RoleSessionName, "keelson"), cmp.Or(aws.ToDuration(p.RoleDurationSeconds), time.Hour)
			if p.ExternalID != "" {
				o.ExternalID = &p.ExternalID
			}
		})
	}, nil
}

// own returns the credentials of a profile without a role.
func (a account) own(p config.SharedConfig) (provider, error) {
	switch {
	case p.Credentials.HasKeys():
		return static(p.Credentials), nil
	case p.SSORoleName != "", p.LoginSession != "": // the SDK finds the session of aws sso login or aws login
		keys, configuration := a.files()
		return byFunc(func(ctx context.Context) (aws.Credentials, error) {
			c, err := config.LoadDefaultConfig(ctx, config.WithSharedConfigProfile(p.Profile), config.WithEC2IMDSClientEnableState(imds.ClientDisabled),
				config.WithSharedCredentialsFiles(keys), config.WithSharedConfigFiles(configuration))
			if err != nil {
				return aws.Credentials{}, err
			}
			return c.Credentials.Retrieve(ctx)
		}), nil
	case p.CredentialProcess != "":
		return byFunc(func(ctx context.Context) (aws.Credentials, error) { return runProcess(ctx, p.CredentialProcess) }), nil
	}
	return nil, errNoKeys
}

func byFunc(retrieve aws.CredentialsProviderFunc) provider {
	return func(*http.Client) aws.CredentialsProvider { return retrieve }
}

func static(keys aws.Credentials) provider {
	return byFunc(awscredentials.StaticCredentialsProvider{Value: keys}.Retrieve)
}

func (a account) variables() aws.Credentials {
	return aws.Credentials{AccessKeyID: a.getenv("AWS_ACCESS_KEY_ID"), SecretAccessKey: a.getenv("AWS_SECRET_ACCESS_KEY"), SessionToken: a.getenv("AWS_SESSION_TOKEN")}
}

func (a account) webIdentity(p config.SharedConfig, service sts.Options) provider {
	return func(client *http.Client) aws.CredentialsProvider {
		service := sts.New(service, func(o *sts.Options) { o.HTTPClient = client })
		return stscreds.NewWebIdentityRoleProvider(service, p.RoleARN, stscreds.IdentityTokenFile(p.WebIdentityTokenFile),
			func(o *stscreds.WebIdentityRoleOptions) {
				o.RoleSessionName, o.Duration = p.RoleSessionName, aws.ToDuration(p.RoleDurationSeconds)
			})
	}
}

// containerRole returns the role that ECS or EKS offers, or nil.
func (a account) containerRole() provider {
	endpoint := a.getenv("AWS_CONTAINER_CREDENTIALS_FULL_URI")
	if path := a.getenv("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"); path != "" {
		endpoint = credentials.DefaultECSRoleEndpoint + path
	}
	if endpoint == "" {
		return nil
	}
	return func(client *http.Client) aws.CredentialsProvider {
		return endpointcreds.New(endpoint, func(o *endpointcreds.Options) {
			o.HTTPClient, o.AuthorizationToken = client, a.getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN")
			if file := a.getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"); file != "" {
				o.AuthorizationTokenProvider = endpointcreds.TokenProviderFunc(func() (string, error) {
					token, err := os.ReadFile(file)
					return strings.TrimSpace(string(token)), err
				})
			}
		})
	}
}

// machineRole returns the role of the EC2 instance, or nil. It keeps the SDK's HTTP client, whose short timeouts let a container
// fall back to version 1 of the metadata service.
func (a account) machineRole() provider {
	if !a.atAmazon() || strings.EqualFold(a.getenv("AWS_EC2_METADATA_DISABLED"), "true") {
		return nil
	}
	client := imds.New(imds.Options{Endpoint: a.getenv("AWS_EC2_METADATA_SERVICE_ENDPOINT")})
	return byFunc(ec2rolecreds.New(func(o *ec2rolecreds.Options) { o.Client = client }).Retrieve)
}

// tokenService returns the STS for the roles of a profile. For a bucket of another vendor that is Amazon's STS only if a setting
// says so. The vendor's keys and tokens must not be sent to Amazon by default.
func (a account) tokenService(p config.SharedConfig) sts.Options {
	o := sts.Options{Region: cmp.Or(a.Region, s3utils.GetRegionFromURL(*a.endpoint), p.Region, "us-east-1")}
	own, general := a.endpoints(p, "sts")
	if !a.atAmazon() { // Amazon's endpoints for S3 serve nothing else
		own = cmp.Or(own, general, a.endpoint.String())
	}
	if own != "" {
		o.BaseEndpoint = &own
	}
	return o
}

// amazonDomains has one domain per AWS partition (group of regions). The domains cover regional, dualstack, FIPS and VPC endpoints.
var amazonDomains = []string{".amazonaws.com", ".amazonaws.com.cn", ".amazonaws.eu", ".c2s.ic.gov", ".sc2s.sgov.gov"}

func (a account) atAmazon() bool {
	host := strings.TrimSuffix(a.endpoint.Hostname(), ".")
	return slices.ContainsFunc(amazonDomains, func(domain string) bool { return strings.HasSuffix(host, domain) })
}

var (
	quoted = regexp.MustCompile(`"([^"]*)"|'([^']*)'`)
	word   = regexp.MustCompile(`(` + quoted.String() + `|\S)+`)
)

// runProcess runs a credential_process. The SDK would need a shell, which the image lacks, and its errors would quote the output.
func runProcess(ctx context.Context, command string) (aws.Credentials, error) {
	args := word.FindAllString(command, -1)
	if len(args) == 0 {
		return aws.Credentials{}, errNoKeys
	}
	for i, arg := range args {
		args[i] = quoted.ReplaceAllString(arg, "$1$2")
	}
	out, err := exec.CommandContext(ctx, args[0], args[1:]...).Output()
	if err != nil {
		return aws.Credentials{}, fmt.Errorf("credential_process: %w", cmp.Or(ctx.Err(), err))
	}
	var v credentials.Value
	if json.Unmarshal(out, &v) != nil {
		return aws.Credentials{}, errors.New("credential_process: its output is not the JSON of AWS's tools")
	}
	return aws.Credentials{AccessKeyID: v.AccessKeyID, SecretAccessKey: v.SecretAccessKey, SessionToken: v.SessionToken, Expires: v.Expiration}, nil
}
