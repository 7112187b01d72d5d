package backup

import (
	"cmp"
	"maps"
	"os"
	"slices"
	"strings"
)

// This file finds the URLs and the CAs that AWS's variables and files name, in the order of AWS's tools.

// Service returns the S3 server's URL and the file of additional CAs: the fields Endpoint and CAFile, or else their defaults from
// the variables and the profile. Either may be empty.
func (o S3Options) Service() (endpoint, caFile string) {
	c := o.configured()
	own, general := c.endpoints("s3")
	return cmp.Or(o.Endpoint, own, general), cmp.Or(o.CAFile, c.getenv("AWS_CA_BUNDLE"), c.profile["ca_bundle"])
}

// configuration is what AWS's tools would know about a service.
type configuration struct {
	getenv func(string) string
	// services is the section that the profile names.
	profile, services settings
}

// configured reads the profile. The profile counts even if the credentials come from elsewhere.
func (o S3Options) configured() configuration {
	c := configuration{getenv: o.Getenv, profile: settings{}, services: settings{}}
	if c.getenv == nil {
		c.getenv = os.Getenv
	}
	files := []string{o.CredentialsFile}
	if o.CredentialsFile == "" {
		files = sharedFiles(c.getenv, c.getenv("HOME"))
	}
	var parsed []map[string]settings
	for _, file := range slices.Backward(files) {
		if info, err := os.Stat(file); err != nil || !info.Mode().IsRegular() { // a pipe can be read only once
			continue
		}
		data, _ := os.ReadFile(file) // the search for credentials reports a bad file
		sections, _ := parseProfiles(string(data))
		maps.Copy(c.profile, sections[profileName(c.getenv)])
		parsed = append(parsed, sections)
	}
	for _, sections := range parsed {
		maps.Copy(c.services, sections["services "+c.profile["services"]])
	}
	return c
}

// endpoints returns the URL for one service, and the URL for all services. The first is empty if the second overrules it, because a
// variable comes before any file.
func (c configuration) endpoints(service string) (own, general string) {
	if strings.EqualFold(cmp.Or(c.getenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), c.profile["ignore_configured_endpoint_urls"]), "true") {
		return "", ""
	}
	own, general = c.getenv("AWS_ENDPOINT_URL_"+strings.ToUpper(service)), c.getenv("AWS_ENDPOINT_URL")
	if general != "" {
		return own, general
	}
	return cmp.Or(own, c.services[service+".endpoint_url"]), c.profile["endpoint_url"]
}

// configuredSTS returns the URL of the STS, or "" if none is configured.
func (s *S3) configuredSTS() string {
	own, general := s.o.configured().endpoints("sts")
	if isAmazon(s.endpoint) { // Amazon's endpoints for S3 serve nothing else
		return own
	}
	return cmp.Or(own, general)
}
