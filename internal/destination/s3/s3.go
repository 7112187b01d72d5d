// Package s3 registers the scheme s3://. A program that imports it links the S3 client and Amazon's SDK.
//
// The SDK reads the profiles, and talks to STS, SSO and the services for roles. This package only chooses among them, by the variables
// of destination.Access. The SDK's own choice would follow the variables of this process, but a command may use those of a server.
//
// # The order of the settings
//
// The first setting that is found counts, as in AWS's tools:
//
//   - Credentials: S3Settings.CredentialsFile, AWS_ACCESS_KEY_ID, AWS_WEB_IDENTITY_TOKEN_FILE, the profile, the role of the container,
//     the role of the machine.
//   - The profile is AWS_PROFILE or "default". It is in S3Settings.CredentialsFile, or else in AWS_SHARED_CREDENTIALS_FILE and
//     AWS_CONFIG_FILE, whose defaults are in ~/.aws. Its endpoints and CAs count even if the credentials come from elsewhere.
//   - S3: S3Settings.Endpoint, AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, s3 in the profile's services section, the profile's endpoint_url,
//     Amazon.
//   - STS: AWS_ENDPOINT_URL_STS, AWS_ENDPOINT_URL, sts in the services section, the profile's endpoint_url, the bucket's endpoint.
//     For a bucket at Amazon only the two settings for STS count, and the default is Amazon's STS.
//   - Additional CAs: S3Settings.CAFile, AWS_CA_BUNDLE, the profile's ca_bundle.
//
// AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true, or ignore_configured_endpoint_urls in the profile, turns off every endpoint except
// S3Settings.Endpoint.
//
// # Invariants
//
//  1. A bucket of another vendor never uses the role of the machine. It uses Amazon's STS only if a setting names that.
//  2. The source of credentials is chosen when the bucket is opened. If it fails later, no other source stands in for it.
//  3. No error quotes a secret.
package s3

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
)

func init() {
	destination.Register(destination.SchemeS3, destination.Scheme{
		Open: open,
		Pin:  pin,
		Variables: []string{
			"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS",
			"AWS_EC2_METADATA_DISABLED", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
		},
	})
}

func open(d destination.Destination) (destination.Target, error) {
	d = d.Pinned()
	o := d.S3Options()
	endpoint, err := destination.ParseEndpoint(o.Endpoint)
	if err != nil {
		return nil, err
	}
	if o.Credentials, err = (account{settingsOf(d.Access()), endpoint}).source(); err != nil {
		return nil, err
	}
	client, err := destination.OpenS3(o)
	if err != nil {
		return nil, err // a nil *destination.S3Client would not be a nil Target
	}
	return client, nil
}

func pin(a destination.Access) destination.S3Settings {
	s := settingsOf(a)
	p, _ := s.profile() // open reports a bad file
	own, general := s.endpoints(p, "s3")
	s.Endpoint = cmp.Or(s.Endpoint, own, general)
	s.CAFile = cmp.Or(s.CAFile, s.getenv("AWS_CA_BUNDLE"), p.CustomCABundle)
	s.Region = cmp.Or(s.Region, s.getenv("AWS_REGION"), s.getenv("AWS_DEFAULT_REGION"))
	return s.S3Settings
}

// settings has the flags and the variables for a bucket.
type settings struct {
	destination.S3Settings
	getenv func(string) string
}

func settingsOf(a destination.Access) settings { return settings{a.S3, a.Variable} }

// endpoints returns the URL for one service, and the URL for all services. The first is empty if the second overrules it, because a
// variable comes before any file.
func (s settings) endpoints(p config.SharedConfig, service string) (own, general string) {
	ignore, err := strconv.ParseBool(s.getenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"))
	if err != nil {
		ignore = aws.ToBool(p.IgnoreConfiguredEndpoints)
	}
	if ignore {
		return "", ""
	}
	own, general = s.getenv("AWS_ENDPOINT_URL_"+strings.ToUpper(service)), s.getenv("AWS_ENDPOINT_URL")
	if general != "" {
		return own, general
	}
	return cmp.Or(own, p.Services.ServiceValues[service]["endpoint_url"]), p.BaseEndpoint
}

func (s settings) profileName() string { return cmp.Or(s.getenv("AWS_PROFILE"), "default") }

// files returns the credentials file and the configuration file. Each list has at most one. Neither is nil, or the SDK would look in
// the home directory of this process.
func (s settings) files() (credentials, configuration []string) {
	if s.CredentialsFile != "" {
		return []string{s.CredentialsFile}, []string{s.CredentialsFile}
	}
	find := func(variable, name string) []string {
		file := s.getenv(variable)
		if home := s.getenv("HOME"); file == "" && home != "" {
			file = filepath.Join(home, ".aws", name)
		}
		if info, err := os.Stat(file); err != nil || !info.Mode().IsRegular() {
			return []string{}
		}
		return []string{file}
	}
	return find("AWS_SHARED_CREDENTIALS_FILE", "credentials"), find("AWS_CONFIG_FILE", "config")
}

func (s settings) allFiles() []string { return slices.Compact(slices.Concat(s.files())) }

// profile reads the profile, with those that its source_profile leads to.
func (s settings) profile() (config.SharedConfig, error) {
	for _, file := range s.allFiles() {
		if err := checkReadable(file); err != nil {
			return config.SharedConfig{}, err
		}
	}
	load := func(credentials, configuration []string) (config.SharedConfig, error) {
		return config.LoadSharedConfigProfile(context.Background(), s.profileName(), func(o *config.LoadSharedConfigOptions) {
			o.CredentialsFiles, o.ConfigFiles = credentials, configuration
		})
	}
	credentials, configuration := s.files()
	p, err := load(credentials, configuration)
	// If both files have the profile, the SDK drops the endpoint_url of the credentials file. The AWS CLI uses it.
	if alone, _ := load(credentials, []string{}); alone.BaseEndpoint != "" {
		p.BaseEndpoint = alone.BaseEndpoint
	}
	return p, err
}

// checkReadable returns an error for a file that the SDK would skip without a word, wholly or in part.
func checkReadable(file string) error {
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() { // a pipe can be read only once
		return errors.New("it is no regular file")
	}
	data, err := os.ReadFile(file)
	if err == nil && human.DecodeText(data) != string(data) {
		return fmt.Errorf("%s begins with a byte order mark, which AWS's tools do not read: save it as UTF-8 without one", file)
	}
	return err
}
