package backup

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// This file assumes the role that a profile names as role_arn. Only the getters send requests.

// roleOf returns the getter of a profile's role. It returns nil if the profile names none, and an error if the role cannot be assumed.
func (s *S3) roleOf(p profile) (getter, error) {
	set, _ := p.settings() // the caller reports a bad file when it looks for keys
	if set["role_arn"] == "" {
		return nil, nil
	}
	get, err := s.assume(p, set, nil)
	if err != nil {
		return nil, fmt.Errorf("role_arn: %w", err)
	}
	return get, nil
}

// assume returns the getter of the role in set. chain has the profiles that lead to p by source_profile.
func (s *S3) assume(p profile, set settings, chain []string) (getter, error) {
	seconds, err := strconv.Atoi(cmp.Or(set["duration_seconds"], "0"))
	endpoint, region := s.tokenService(set["region"])
	switch {
	case err != nil:
		return nil, errors.New("duration_seconds is not a number")
	case set["mfa_serial"] != "":
		return nil, errors.New("mfa_serial is not supported: use a profile whose credential_process runs aws configure export-credentials")
	case set["web_identity_token_file"] != "":
		identity := &credentials.STSWebIdentity{STSEndpoint: endpoint, RoleARN: set["role_arn"]}
		identity.GetWebIDTokenExpiry = func() (*credentials.WebIdentityToken, error) {
			token, err := os.ReadFile(set["web_identity_token_file"])
			return &credentials.WebIdentityToken{Token: strings.TrimSpace(string(token)), Expiry: seconds}, err
		}
		return identity.RetrieveWithCredContext, nil
	}
	base, err := s.baseOf(p, set, chain)
	if err != nil {
		return nil, err
	}
	return func(cc *credentials.CredContext) (credentials.Value, error) {
		v, err := base(cc)
		if err != nil {
			return v, err
		}
		role := credentials.STSAssumeRole{STSEndpoint: endpoint, Options: credentials.STSAssumeRoleOptions{
			AccessKey: v.AccessKeyID, SecretKey: v.SecretAccessKey, SessionToken: v.SessionToken, Location: region, DurationSeconds: seconds,
			RoleARN: set["role_arn"], RoleSessionName: cmp.Or(set["role_session_name"], "keelson"), ExternalID: set["external_id"],
		}}
		if v, err = role.RetrieveWithCredContext(cc); err != nil {
			return v, fmt.Errorf("assume the role %s: %w", set["role_arn"], err)
		}
		return v, nil
	}, nil
}

// baseOf returns the getter of the credentials with which a role is assumed.
func (s *S3) baseOf(p profile, set settings, chain []string) (getter, error) {
	name, kind := set["source_profile"], set["credential_source"]
	switch {
	case (name == "") == (kind == ""):
		return nil, errors.New("it needs exactly one of source_profile, credential_source and web_identity_token_file")
	case kind != "":
		return s.credentialSource(kind)
	}
	chain = append(chain, p.name)
	p.name = name
	set, err := p.settings()
	switch {
	case set["role_arn"] != "" && !set.hasKeys(): // keys end the chain, so a profile can be its own source
		if slices.Contains(chain, name) {
			return nil, fmt.Errorf("source_profile %s leads back to itself", name)
		}
		return s.assume(p, set, chain)
	case err != nil:
		return nil, fmt.Errorf("source_profile %s: %w", name, err)
	}
	return p.credentials, nil
}

// credentialSource returns the getter for a value of credential_source. No other source may stand in for it.
func (s *S3) credentialSource(kind string) (getter, error) {
	if keys, ok := s.variableSource(); ok && strings.EqualFold(kind, "Environment") {
		return keys.get, nil
	}
	roles := map[string]string{containerRole: "EcsContainer", machineRole: "Ec2InstanceMetadata"}
	if role, _ := s.roleSource(); strings.EqualFold(kind, roles[role.name]) {
		return role.get, nil
	}
	return nil, fmt.Errorf("credential_source %s has no credentials here", kind)
}

// tokenService returns the URL and the region of the STS for a profile's role. The keys for another S3 server never go to Amazon unasked.
func (s *S3) tokenService(profileRegion string) (endpoint, region string) {
	region = cmp.Or(s.givenRegion(), profileRegion, "us-east-1")
	switch domain := amazonDomain(s.endpoint); {
	case domain == "":
		endpoint = s.endpoint.String()
	case strings.HasPrefix(region, "cn-"):
		endpoint = "https://sts." + region + ".amazonaws.com.cn"
	default:
		endpoint = "https://sts." + region + "." + domain
	}
	return cmp.Or(s.configuredSTS(), endpoint), region
}
