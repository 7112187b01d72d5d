package destination

import "cmp"

// This file lets a command take over the settings of a server. The server's Destination must be pinned.

// SameBucket reports whether d lies in the bucket of a server: the names are equal, and d has chosen no other service.
func (d Destination) SameBucket(server Destination) bool {
	if !d.InBucket() || d.scheme != server.scheme || d.bucket != server.bucket {
		return false
	}
	chosen := d.chosenEndpoint()
	return chosen == "" || chosen == server.access.S3.Endpoint
}

// chosenEndpoint returns the S3 service that the caller has chosen, or "". The default profile is no choice: it may be for other work.
func (d Destination) chosenEndpoint() string {
	switch a := d.access; {
	case !d.IsS3():
		return ""
	case a.Variable("AWS_PROFILE") == "":
		return cmp.Or(a.S3.Endpoint, a.Variable("AWS_ENDPOINT_URL_S3"), a.Variable("AWS_ENDPOINT_URL"))
	}
	return d.Pinned().access.S3.Endpoint
}

// HasCredentials reports whether d has a file of credentials for S3, or keys in its variables. Those in a home directory do not count.
func (d Destination) HasCredentials() bool {
	a := d.access
	return d.IsS3() && (a.S3.CredentialsFile != "" || a.Variable("AWS_ACCESS_KEY_ID") != "" && a.Variable("AWS_SECRET_ACCESS_KEY") != "")
}

// Inherit returns d with a server's settings in the place of those that it lacks.
//
// The credentials file and the variables are inherited together, because the variables choose the file's profile. They are not
// inherited if d has credentials, or if the server's Getenv is nil.
func (d Destination) Inherit(server Access) Destination {
	a, its := d.access, server.S3
	a.S3.Endpoint = cmp.Or(a.S3.Endpoint, its.Endpoint)
	a.S3.Region = cmp.Or(a.S3.Region, its.Region)
	a.S3.Addressing = cmp.Or(a.S3.Addressing, its.Addressing)
	a.S3.CAFile = cmp.Or(a.S3.CAFile, its.CAFile)
	if a.S3.SSE == "" { // the server's key belongs to its kind of encryption
		a.S3.SSE, a.S3.SSEKMSKeyID = its.SSE, cmp.Or(a.S3.SSEKMSKeyID, its.SSEKMSKeyID)
	}
	if !d.HasCredentials() && server.Getenv != nil {
		a.S3.CredentialsFile, a.Getenv = its.CredentialsFile, server.Getenv
	}
	return d.With(a)
}

// SafeVariables returns a Getenv with only the Scheme.Variables of d. It reads them now, because a command may outlive the server.
func (d Destination) SafeVariables() func(string) string {
	values := map[string]string{}
	for _, name := range schemes[d.scheme].Variables {
		values[name] = d.access.Variable(name)
	}
	return func(name string) string { return values[name] }
}
