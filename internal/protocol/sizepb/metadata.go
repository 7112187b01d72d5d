package sizepb

// MetadataKey marks a call of a tool that manages members. A learner serves Authenticate and MemberList only with this mark, because
// etcd's clients rely on the refusal to find a member that serves keys.
const MetadataKey = "keelson-membership"
