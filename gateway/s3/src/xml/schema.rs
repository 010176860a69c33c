//! The elements of the documents that the gateway reads.

/// The permitted contents of an element.
#[derive(Clone, Copy)]
pub(super) enum Contents {
    /// Elements with these names, separated by spaces. Those that end in `*` can repeat.
    Elements(&'static str),
    Integer,
    /// Text in which surrounding white space means nothing.
    Token,
    Text,
}

/// No element can occur inside itself, which bounds the depth of a document.
pub(super) fn contents(element: &str) -> Contents {
    Contents::Elements(match element {
        "AccessControlPolicy" => "Owner AccessControlList",
        "Owner" => "ID DisplayName",
        "AccessControlList" => "Grant*",
        "Grant" => "Grantee Permission",
        "Grantee" => "ID DisplayName EmailAddress URI",

        "CompleteMultipartUpload" => "Part*",
        "Part" => {
            "PartNumber ETag ChecksumCRC32 ChecksumCRC32C ChecksumCRC64NVME ChecksumSHA1 ChecksumSHA256"
        }

        "CORSConfiguration" => "CORSRule*",
        "CORSRule" => "ID AllowedHeader* AllowedMethod* AllowedOrigin* ExposeHeader* MaxAgeSeconds",

        "CreateBucketConfiguration" => "LocationConstraint Tags",

        "Delete" => "Object* Quiet",
        "Object" => "Key VersionId ETag LastModifiedTime Size",

        "LifecycleConfiguration" => "Rule*",
        "Rule" => {
            "ID Status Prefix Filter Expiration AbortIncompleteMultipartUpload NoncurrentVersionExpiration \
             Transition* NoncurrentVersionTransition*"
        }
        "Filter" => "Prefix Tag ObjectSizeGreaterThan ObjectSizeLessThan And",
        "And" => "Prefix Tag* ObjectSizeGreaterThan ObjectSizeLessThan",
        "Expiration" => "Days Date ExpiredObjectDeleteMarker",
        "AbortIncompleteMultipartUpload" => "DaysAfterInitiation",
        "NoncurrentVersionExpiration" => "NoncurrentDays NewerNoncurrentVersions",
        "Transition" => "Days Date StorageClass",
        "NoncurrentVersionTransition" => "NoncurrentDays NewerNoncurrentVersions StorageClass",

        "Tagging" => "TagSet",
        "TagSet" | "Tags" => "Tag*",
        "Tag" => "Key Value",

        "Days"
        | "DaysAfterInitiation"
        | "MaxAgeSeconds"
        | "NewerNoncurrentVersions"
        | "NoncurrentDays"
        | "ObjectSizeGreaterThan"
        | "ObjectSizeLessThan"
        | "PartNumber"
        | "Size" => return Contents::Integer,
        "Date" | "ExpiredObjectDeleteMarker" | "Quiet" | "Status" => return Contents::Token,
        _ => return Contents::Text,
    })
}
